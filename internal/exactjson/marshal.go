package exactjson

import (
	"encoding"
	jsonv1 "encoding/json"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"reflect"
	"regexp"
	"time"
)

var timeType = reflect.TypeFor[time.Time]()

var marshalOptions = json.JoinOptions(jsonv1.DefaultOptionsV1(), json.WithMarshalers(json.JoinMarshalers(
	json.MarshalToFunc(encodeItself[json.MarshalerTo]),
	json.MarshalToFunc(encodeItself[json.Marshaler]),
	json.MarshalToFunc(encodeItself[encoding.TextMarshaler]),
)))

// earlyTime matches a time in RFC 3339 that is old enough for its offset to have lost seconds.
var earlyTime = regexp.MustCompile(`"([01]\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d+)?([+-]\d\d:\d\d)"`)

// Marshal is json.Marshal with the corrections that idempotency.Respond documents.
//
// A time is corrected in the output, because a method with a format of its own may need the zone. v is inspected only if the
// output has such a time, because its methods may guard fields that they do not encode.
func Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(v, marshalOptions)
	if err != nil || !hasEarlyTime(text) {
		return text, err
	}
	exact := make(map[string]time.Time)
	walk{}.times(reflect.ValueOf(v), func(t time.Time) {
		if droppedOffset(t) != 0 {
			exact[t.Format(time.RFC3339)] = inExactZone(t)
		}
	})
	return earlyTime.ReplaceAllFunc(text, func(match []byte) []byte {
		parts := earlyTime.FindSubmatch(match)
		t, found := exact[string(parts[1])+string(parts[3])]
		if !found {
			return match
		}
		return []byte(t.Format(`"2006-01-02T15:04:05`) + string(parts[2]) + t.Format(`Z07:00"`))
	}), nil
}

// hasEarlyTime reports whether earlyTime matches text. It tries only where a time can be, because a search would take longer than the
// encoding.
func hasEarlyTime(text []byte) bool {
	const dateBytes = len(`"2006-01-02`)
	const timeBytes = len(`T15:04:05.999999999+07:00"`)
	for i := dateBytes; i < len(text); i++ {
		beginsEarlyTime := text[i] == 'T' && text[i-dateBytes] == '"' && text[i-dateBytes+1] < '2'
		if beginsEarlyTime && earlyTime.Match(text[i-dateBytes:min(i+timeBytes, len(text))]) {
			return true
		}
	}
	return false
}

// encodeItself gets a pointer to each value that has a method to encode itself, even if the value is not addressable. It leaves the
// value to package json unless that would miss the method.
func encodeItself[Method any](encoder *jsontext.Encoder, pointer Method) error {
	if !layoutOf(reflect.TypeOf(pointer).Elem()).needsPointer {
		return errors.ErrUnsupported
	}
	text, err := jsonv1.Marshal(pointer)
	if err != nil {
		return err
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

// times calls found for the times that v has in exported fields, including those of its associations.
func (visited walk) times(v reflect.Value, found func(time.Time)) {
	switch kind := v.Kind(); {
	case !v.IsValid(), !visited.add(v):
	case layoutOf(v.Type()).isTime && v.CanInterface():
		found(timeOf(v))
	case kind == reflect.Struct:
		for field, value := range v.Fields() {
			if (field.IsExported() || field.Anonymous) && field.Tag.Get("json") != "-" {
				visited.times(value, found)
			}
		}
	case kind == reflect.Interface, kind == reflect.Pointer:
		visited.times(v.Elem(), found)
	case kind == reflect.Array, kind == reflect.Map, kind == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8:
		for key, element := range v.Seq2() {
			visited.times(key, found)
			visited.times(element, found)
		}
	}
}

// add records a pointer, a map or a slice, and reports whether it is new to the walk. Any other value is always new.
func (visited walk) add(v reflect.Value) (isNew bool) {
	var length int
	switch v.Kind() {
	case reflect.Pointer:
	case reflect.Map, reflect.Slice:
		length = v.Len()
	default:
		return true
	}
	key := [...]any{v.Type(), v.Pointer(), length}
	isNew = !visited[key]
	visited[key] = true
	return isNew
}

func timeOf(v reflect.Value) time.Time {
	t, _ := reflect.TypeAssert[time.Time](v.Convert(timeType))
	return t
}
