package main

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
)

// printJSON prints JSON with all non-ASCII characters escaped, because providers control some of the strings and a
// terminal would interpret control characters in them. It prints nothing if result cannot be marshaled.
func printJSON(out io.Writer, result any) error {
	outline, err := marshalOutline(result)
	if err != nil {
		return err
	}
	indenter := sanitize.NewIndenter(out)
	if err := cmp.Or(outline.write(indenter), indenter.Flush()); err != nil {
		return err
	}
	_, err = fmt.Fprintln(out)
	return err
}

// jsonOutline is JSON with a placeholder for each []byte and json.RawMessage. Those can be payloads of many megabytes,
// and even a streaming encoder holds the whole encoding of a value in memory.
type jsonOutline struct {
	text []byte
	gaps []jsonGap
}

// jsonGap is the position of a placeholder in the outline's text, and the function that writes the real value.
type jsonGap struct {
	start int64
	end   int64
	fill  func(io.Writer) error
}

func marshalOutline(result any) (*jsonOutline, error) {
	outline := &jsonOutline{}
	marshalers := jsonv2.JoinMarshalers(jsonv2.MarshalToFunc(outline.deferBytes), jsonv2.MarshalToFunc(outline.deferRawJSON))
	text, err := jsonv2.Marshal(result, json.DefaultOptionsV1(), jsonv2.WithMarshalers(marshalers))
	outline.text = text
	return outline, err
}

func (o *jsonOutline) deferBytes(encoder *jsontext.Encoder, data []byte) error {
	if data == nil {
		return errors.ErrUnsupported // The encoder then writes null.
	}
	return o.leaveGap(encoder, func(out io.Writer) error { return writeBase64String(out, data) })
}

func (o *jsonOutline) deferRawJSON(encoder *jsontext.Encoder, text json.RawMessage) error {
	if !json.Valid(text) {
		return errors.ErrUnsupported // The encoder then writes null for nil, and rejects anything else.
	}
	return o.leaveGap(encoder, func(out io.Writer) error { return canonjson.WriteASCII(out, text) })
}

func (o *jsonOutline) leaveGap(encoder *jsontext.Encoder, fill func(io.Writer) error) error {
	const placeholder = "0"
	if err := encoder.WriteValue(jsontext.Value(placeholder)); err != nil {
		return err
	}
	end := encoder.OutputOffset()
	o.gaps = append(o.gaps, jsonGap{start: end - int64(len(placeholder)), end: end, fill: fill})
	return nil
}

// write writes the complete JSON in ASCII.
func (o *jsonOutline) write(out io.Writer) error {
	var position int64
	for _, gap := range o.gaps {
		if err := canonjson.WriteASCII(out, o.text[position:gap.start]); err != nil {
			return err
		}
		if err := gap.fill(out); err != nil {
			return err
		}
		position = gap.end
	}
	return canonjson.WriteASCII(out, o.text[position:])
}

func writeBase64String(out io.Writer, data []byte) error {
	if _, err := io.WriteString(out, `"`); err != nil {
		return err
	}
	encoder := base64.NewEncoder(base64.StdEncoding, out)
	_, _ = encoder.Write(data) // The encoder retains the error for Close.
	if err := encoder.Close(); err != nil {
		return err
	}
	_, err := io.WriteString(out, `"`)
	return err
}
