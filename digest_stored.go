package idempotency

import (
	"bytes"
	"crypto/sha256"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// appendStored appends the digest of body to dst, in the format of the payload_digest column.
func (d Digest) appendStored(dst, body []byte) []byte {
	if d.Name != sha256Name {
		dst = append(dst, d.Name...)
		dst = append(dst, ':')
	}
	sum := d.Sum(body)
	return append(dst, sum[:]...)
}

// schemeOf returns the name of the digest that produced a stored value. The name may contain colons, so the value is
// split using the fixed length of the sum.
func schemeOf(stored []byte) string {
	prefixLen := len(stored) - sha256.Size
	if prefixLen <= 0 || stored[prefixLen-1] != ':' {
		return sha256Name
	}
	return string(stored[:prefixLen-1])
}

// payload is the body of an event, and its digest in stored form.
type payload struct {
	body   []byte
	digest []byte
}

// checkDigest returns a DigestMismatchError if a stored row belongs to a different payload. It uses the scheme that
// wrote the row, so that changing a source's digest does not turn its existing keys into mismatches. A row whose scheme
// is no longer known is accepted, with one warning.
func (r *request) checkDigest(key store.Key, delivered payload, stored store.Row) error {
	scheme := schemeOf(stored.Digest)
	digest := delivered.digest
	if scheme != schemeOf(digest) {
		earlier, known := r.plugin.digestNamed(scheme)
		if !known {
			r.warnOfUnknownDigest(scheme)
			return nil
		}
		digest = earlier.appendStored(nil, delivered.body)
	}
	if bytes.Equal(stored.Digest, digest) {
		return nil
	}
	return &DigestMismatchError{Source: key.Source, EventID: key.EventID, Scheme: scheme, ClaimedAt: stored.ClaimedAt.UTC()}
}

func (r *request) warnOfUnknownDigest(scheme string) {
	if _, warned := r.plugin.warnedOfDigests.LoadOrStore(scheme, true); warned {
		return
	}
	r.db.Logger.Warn(r.ctx, "idempotency: stored keys use the unknown digest %.128q, so their duplicates are replayed "+
		"without comparing payloads; add that digest to Config.Sources", scheme)
}

// digestNamed returns the built-in or configured digest with the given name.
func (p *Plugin) digestNamed(name string) (Digest, bool) {
	if digest, ok := builtinDigest(name); ok && digest.Sum != nil {
		return digest, true
	}
	if bodyName, ok := strings.CutPrefix(name, queryPrefix); ok {
		digest, ok := p.digestNamed(bodyName)
		return digest.WithQuery(), ok
	}
	if p.config.Digest.Name == name {
		return p.config.Digest, true
	}
	for _, source := range p.config.Sources {
		if source.Digest.Name == name {
			return source.Digest, true
		}
	}
	return Digest{}, false
}
