package queuedemo

import "fmt"

// Message is a message to publish.
type Message struct {
	ID      string // If it is empty, the message has no ID header.
	Account string // On Kafka, it selects the partition.
	Body    []byte
}

// Payment returns the healthy message with the given number.
func Payment(number int) Message {
	account := fmt.Sprint("account-", number%1000)
	return Message{
		ID:      fmt.Sprint("payment-", number),
		Account: account,
		Body:    fmt.Appendf(nil, `{"number":%d,"account":%q,"cents":1200,"installments":3}`, number, account),
	}
}

// Payments returns the healthy messages from first up to, but not including, end.
func Payments(first, end int) []Message {
	var messages []Message
	for number := first; number < end; number++ {
		messages = append(messages, Payment(number))
	}
	return messages
}

// Poison returns a message that makes the handler panic.
func Poison() Message {
	return Message{ID: "poison", Account: "account-0", Body: []byte(`{"cents":1200,"installments":0}`)}
}

// BadMessages returns one message for each kind of failure. One of them reuses the ID of payment 0.
func BadMessages() []Message {
	return []Message{
		{ID: "", Account: "account-0", Body: []byte(`{"cents":1200,"installments":3}`)},
		{ID: "malformed", Account: "account-0", Body: []byte(`{"cents":`)},
		{ID: "payment-0", Account: "account-0", Body: []byte(`{"cents":999900,"installments":3}`)},
		Poison(),
		{ID: "tombstone", Account: "account-0", Body: nil},
	}
}
