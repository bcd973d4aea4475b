package exactjson

import (
	"bytes"
	"encoding"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"reflect"
	"slices"
	"time"
)

var timeType = reflect.TypeFor[time.Time]()

var marshalOptions = json.JoinOptions(jsonv1.DefaultOptionsV1(), json.WithMarshalers(json.JoinMarshalers(
	json.MarshalToFunc(encodeItself[json.MarshalerTo]),
	json.MarshalToFunc(encodeItself[json.Marshaler]),
	json.MarshalToFunc(encodeItself[encoding.TextMarshaler]),
)))

// Marshal is json.Marshal with the corrections that idempotency.Respond documents.
func Marshal(v any) ([]byte, error) { return json.Marshal(v, marshalOptions) }

// encodeItself gets a pointer to each value that has a method to encode itself, even if the value is not addressable. It leaves the
// value to package json unless that would get it wrong.
//
// A time is corrected in the method's output, and not in its input, because a method with a format of its own may need the zone.
func encodeItself[Method any](encoder *jsontext.Encoder, pointer Method) error {
	value := reflect.ValueOf(pointer).Elem()
	needsPointer := layoutOf(value.Type()).needsPointer
	inexact := slices.DeleteFunc(walk{}.times(value), func(t time.Time) bool { return droppedOffset(t) == 0 })
	needsCorrection := len(inexact) > 0 && value.Type().Implements(reflect.TypeFor[json.Marshaler]())
	if !needsPointer && !needsCorrection {
		return errors.ErrUnsupported
	}
	text, err := jsonv1.Marshal(pointer)
	if err != nil {
		return err
	}
	for _, t := range inexact {
		const quoted = `"` + time.RFC3339Nano + `"`
		text = bytes.ReplaceAll(text, t.AppendFormat(nil, quoted), inExactZone(t).AppendFormat(nil, quoted))
	}
	return encoder.WriteValue(text)
}

// droppedOffset returns the seconds of the offset of t, which RFC 3339 omits. Most zones have some before 1900.
func droppedOffset(t time.Time) time.Duration {
	_, offset := t.Zone()
	return time.Duration(offset%60) * time.Second
}

// inExactZone rounds the offset of t up to a minute. In UTC, or with a lower offset, a date at midnight could fall on the day before.
func inExactZone(t time.Time) time.Time {
	if t.IsZero() {
		return time.Time{}
	}
	_, offset := t.Zone()
	return t.In(time.FixedZone("", offset+(60-offset%60)%60))
}

// times returns the times that v has in exported fields, including those of its associations. It omits time.Time{}.
func (visited walk) times(v reflect.Value) (found []time.Time) {
	switch kind := v.Kind(); {
	case !v.IsValid(), v.IsZero():
	case layoutOf(v.Type()).isTime && v.CanInterface():
		if v.Type() != timeType { // A conversion allocates.
			v = v.Convert(timeType)
		}
		t, _ := reflect.TypeAssert[time.Time](v)
		return []time.Time{t}
	case kind == reflect.Struct:
		for field, value := range v.Fields() {
			if (field.IsExported() || field.Anonymous) && field.Tag.Get("json") != "-" {
				found = append(found, visited.times(value)...)
			}
		}
	case kind == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8:
		for _, element := range v.Seq2() {
			found = append(found, visited.times(element)...)
		}
	case kind == reflect.Pointer && v.CanInterface() && !visited[v.Interface()]:
		visited[v.Interface()] = true
		return visited.times(v.Elem())
	}
	return found
}
