// Package ledger is the application that the queue consumers run: it records payments. It imports only GORM and the
// library.
package ledger

import (
	"encoding/json"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// These errors recur on every delivery of a message.
var (
	ErrTombstone = errors.New("the message has no body")
	ErrMalformed = errors.New("the body is not a valid JSON payment")
)

// Payment is the body of a message, and a row. The table has no unique key that could hide a duplicate.
type Payment struct {
	ID           int64  `json:"-"`
	Number       int    `json:"number"`
	Account      string `json:"account"`
	Cents        int    `json:"cents"`
	Installments int    `json:"installments"`
	MonthlyCents int    `json:"-"`
}

// Record stores the payment of one message.
func Record(tx *gorm.DB, body []byte) error {
	payment, err := decode(body)
	if err != nil {
		return err
	}
	return tx.Create(&payment).Error
}

// RecordAll stores the payments of a batch in order, with one INSERT.
func RecordAll(tx *gorm.DB, events []idempotency.Event) error {
	payments := make([]Payment, len(events))
	for i, event := range events {
		payment, err := decode(event.Body)
		if err != nil {
			return err
		}
		payments[i] = payment
	}
	return tx.Create(&payments).Error
}

// decode has a deliberate bug: it panics on a payment with zero installments. That is the examples' poison message.
func decode(body []byte) (Payment, error) {
	if len(body) == 0 {
		return Payment{}, idempotency.Permanent(ErrTombstone)
	}
	var payment Payment
	if err := json.Unmarshal(body, &payment); err != nil {
		return Payment{}, idempotency.Permanent(ErrMalformed) // The decoder's error can quote the payload.
	}
	payment.MonthlyCents = payment.Cents / payment.Installments
	return payment, nil
}
