//go:build !no_form

package main

import "github.com/gorm-idempotency/idempotency"

func init() { //nolint:gochecknoinits // the build constraint decides whether the workload exists
	sources["form"] = idempotency.SourceConfig{Digest: idempotency.FormDigest()}
	sources["query"] = idempotency.SourceConfig{Digest: idempotency.FormDigest().WithQuery()}
	workloads["form"] = deliverForms
}

// deliverForms delivers multipart forms whose boundary differs between processes.
func deliverForms(c client, prefix string) error {
	form := "--" + token + "\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n--" + token + "--\r\n"
	return deliverEvents(c, prefix, []event{
		{source: "form", id: "form digest", body: form, response: token},
		{source: "query", id: "query digest", body: "a=1&b=2\n" + form, response: token},
	})
}
