package webhook

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// StandardWebhooks verifies requests from any provider that follows the Standard Webhooks specification, with either
// its header names or those of Svix, such as Svix-Id. source names the provider. Pass each secret as the provider shows
// it, with or without the whsec_ prefix. During a rotation, pass the new secret first.
//
// An endpoint verification request, which has the Webhook-Challenge header, gets its response and is not treated as an
// event.
func StandardWebhooks(source string, secrets ...string) Sender {
	requireSecrets("StandardWebhooks", secrets)
	keys := standardKeys(secrets)
	id := func(header http.Header, body []byte) (string, error) {
		return HeaderID(standardwebhooks.HeaderWebhookID)(standardHeader(header), body)
	}
	return Sender{
		Source:     source,
		ID:         id,
		providerID: id,
		Verify:     func(header http.Header, body []byte) error { return verifyStandard(keys, header, body) },
		Reply: func(header http.Header, _ []byte) *Reply {
			challenge := header.Get(standardwebhooks.HeaderWebhookChallenge)
			if challenge == "" {
				return nil
			}
			response := http.Header{}
			response.Set(standardwebhooks.HeaderWebhookChallengeResponse, keys[0].EndpointVerificationResponse(challenge))
			return &Reply{Header: response, Unsigned: true} // A challenge needs a response even if its signature is wrong.
		},
	}
}

// standardKeys decodes secrets. It panics if one is invalid.
func standardKeys(secrets []string) []*standardwebhooks.Webhook {
	var keys []*standardwebhooks.Webhook
	for i, secret := range secrets {
		if strings.HasPrefix(secret, "whpk_") {
			panic(fmt.Sprintf("webhook: secret %d is a public key (whpk_). Asymmetric signatures are not supported: ask the sender for a secret (whsec_)", i+1))
		}
		key, err := standardwebhooks.NewWebhook(secret)
		if err != nil {
			panic(fmt.Sprintf("webhook: secret %d is not in base64", i+1))
		}
		keys = append(keys, key)
	}
	return keys
}

// verifyStandard returns nil if the request is signed with one of keys, and otherwise the error for the last key.
func verifyStandard(keys []*standardwebhooks.Webhook, header http.Header, body []byte) error {
	err := errors.New("no token matches")
	for _, key := range keys {
		err = key.Verify(body, standardHeader(header))
		if err == nil {
			return nil
		}
	}
	return err
}

// standardHeader returns the signature headers under the specification's names, renaming those of Svix if necessary.
func standardHeader(header http.Header) http.Header {
	if header.Get(standardwebhooks.HeaderWebhookID) != "" {
		return header
	}
	renamed := http.Header{}
	for _, name := range []string{"Id", "Timestamp", "Signature"} {
		renamed["Webhook-"+name] = header["Svix-"+name]
	}
	return renamed
}
