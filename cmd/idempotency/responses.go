package main

import "net/http"

// responseKind classifies the response to a delivery. The values appear in the JSON output, and must not change.
type responseKind string

const (
	kindFirst    responseKind = "first"
	kindReplay   responseKind = "replay"
	kindInFlight responseKind = "in flight"
	kindError    responseKind = "refused" // This is any other response, including a redirect.
	kindNone     responseKind = "none"
)

// kindOrder is the order in which responses are reported. A replay can arrive before the response that it repeats.
var kindOrder = []responseKind{kindFirst, kindReplay, kindInFlight, kindError, kindNone}

// response is an endpoint's response to one delivery. For kindNone, Status is 0 and Body is the error message.
type response struct {
	Kind   responseKind `json:"kind"`
	Status int          `json:"status"`
	Body   string       `json:"body"`
}

// label names the kind of response in the text output.
func (r response) label() string {
	switch {
	case r.Kind == kindNone:
		return "no response"
	case r.Kind != kindError:
		return string(r.Kind)
	case r.Status >= http.StatusInternalServerError:
		return "server error"
	case r.Status >= http.StatusBadRequest:
		return "rejected"
	}
	return "redirect"
}

// responseContent is the part of a response that a replay must repeat.
type responseContent struct {
	status int
	body   string
}

func (r response) content() responseContent { return responseContent{status: r.Status, body: r.Body} }

// responseGroup counts identical responses.
type responseGroup struct {
	response

	Count   int     `json:"count"`
	Fastest float64 `json:"fastest_seconds"`
	Slowest float64 `json:"slowest_seconds"`
}

// responseGroups has one group for each distinct response.
type responseGroups []*responseGroup

// add counts a response that took the given time, and returns the updated list.
func (groups responseGroups) add(got response, seconds float64) responseGroups {
	for _, group := range groups {
		if group.response == got {
			group.Count++
			group.Fastest = min(group.Fastest, seconds)
			group.Slowest = max(group.Slowest, seconds)
			return groups
		}
	}
	return append(groups, &responseGroup{response: got, Count: 1, Fastest: seconds, Slowest: seconds})
}

// reclassifyStored marks an error response as a first response if it matches a stored one. It was then the handler's
// own result, and not a rejection of the delivery. It returns the number of distinct stored responses.
func (groups responseGroups) reclassifyStored() int {
	stored := map[responseContent]bool{}
	for _, group := range groups {
		if group.Kind == kindReplay {
			stored[group.content()] = true
		}
	}
	for _, group := range groups {
		if group.Kind == kindError && stored[group.content()] {
			group.Kind = kindFirst
		}
		if group.Kind == kindFirst {
			stored[group.content()] = true
		}
	}
	return len(stored)
}

// count returns the number of responses of a kind.
func (groups responseGroups) count(kind responseKind) (total int) {
	for _, group := range groups {
		if group.Kind == kind {
			total += group.Count
		}
	}
	return total
}
