package webhook

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// StandardWebhooks is for the many senders that follow the Standard Webhooks specification, with its headers or with
// those of Svix, such as Svix-Id. source tells them apart. A secret is as the sender shows it, with or without whsec_.
// While one replaces another, the new one comes first.
//
// The request by which a sender makes sure of an endpoint, with the header Webhook-Challenge, is answered, and is no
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
			return &Reply{Header: response, Unsigned: true} // to be answered even if the request's signature is wrong
		},
	}
}

func standardKeys(secrets []string) (keys []*standardwebhooks.Webhook) {
	for i, secret := range secrets {
		key, err := standardwebhooks.NewWebhook(secret)
		switch {
		case strings.HasPrefix(secret, "whpk_"):
			panic(fmt.Sprintf("webhook: secret %d is a public key (whpk_). Asymmetric signatures are not supported: ask the sender for a secret (whsec_)", i+1))
		case err != nil:
			panic(fmt.Sprintf("webhook: secret %d is not in base64", i+1))
		}
		keys = append(keys, key)
	}
	return keys
}

func verifyStandard(keys []*standardwebhooks.Webhook, header http.Header, body []byte) error {
	err := errors.New("no token matches")
	for _, key := range keys {
		if err = key.Verify(body, standardHeader(header)); err == nil {
			return nil
		}
	}
	return err
}

// standardHeader has the specification's names for Svix's.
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
