package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/tooling/signing"
)

const (
	// secretVariable keeps a secret out of the shell's history.
	secretVariable = "IDEMPOTENCY_SECRET" //nolint:gosec // its name, and no secret

	maxTimes   = 1000
	maxAtOnce  = 50
	senderWait = 30 * time.Second // no sender waits longer for an answer
)

func newDeliver() *cobra.Command {
	d := delivery{client: http.Client{
		Timeout:       senderWait,
		Transport:     &http.Transport{MaxIdleConnsPerHost: maxAtOnce}, // and no proxy: a request goes to its address or nowhere
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
	var id, file string
	var lines []string
	var times int
	var asJSON bool
	command := &cobra.Command{
		Use:   "deliver URL --sender NAME",
		Short: "Send signed duplicates of one event to an endpoint, and compare the answers",
		Long: `Send signed duplicates of one event to an endpoint, and compare the answers.

The first half comes at once, though not more than 50, and the rest one after
the other. The sender api is a client with the header Idempotency-Key: its
secret is a bearer token, and may be missing.

The exit status is 0 if there is one first answer, and the others replay it; 1
if the endpoint cannot be reached, or refuses; and 2 if the answers differ, or
the event may have taken effect more than once.`,
		Example: `  export ` + secretVariable + `=whsec_...
  idempotency deliver http://localhost:8080/webhooks/stripe --sender stripe

  # an event of yours
  idempotency deliver http://localhost:8080/webhooks/github --sender github \
    --body push.json --header 'X-GitHub-Event: push'`,
		Args: cobra.ExactArgs(1),
		RunE: func(command *cobra.Command, args []string) error {
			d.address, d.secret = args[0], cmp.Or(d.secret, os.Getenv(secretVariable))
			if err := d.check(id, times); err != nil {
				return err
			}
			payload, err := readPayload(command.InOrStdin(), file)
			if err != nil {
				return fmt.Errorf("--body: %w", err)
			}
			if d.header, d.body, err = newEvent(d.sender, id, payload); err != nil {
				return err
			}
			for _, line := range lines {
				name, value, found := strings.Cut(line, ":")
				if !found {
					return errors.New("--header: want a name, a colon and a value")
				}
				d.header.Set(name, strings.TrimSpace(value))
			}
			if _, err := d.request(command.Context()); err != nil {
				return err
			}
			d.deliver(command.Context(), times)
			if err := command.Context().Err(); err != nil {
				return err
			}
			kind := cmp.Or(d.header.Get("X-Github-Event"), d.header.Get("X-Gitlab-Event"), d.header.Get("X-Shopify-Topic"))
			return d.answers.print(command.OutOrStdout(), id, kind, asJSON)
		},
	}
	flags := command.Flags()
	flags.StringVar(&d.sender, "sender", "", "who delivers: "+strings.Join(slices.Sorted(maps.Keys(eventSenders)), ", "))
	flags.StringVar(&d.secret, "secret", "", "the secret that the endpoint knows ("+secretVariable+")")
	flags.IntVar(&times, "times", 20, "how often the event is delivered, at most 1000 times")
	flags.StringVar(&d.signed, "signed-url", "", "the `ADDRESS` that the sender knows, which Square and Twilio sign (default: URL)")
	flags.StringVar(&id, "id", newID(), "the event's id, also in a payload of yours (default: a new one)")
	flags.Lookup("id").DefValue = "" // what --help shows
	flags.StringVar(&file, "body", "", "deliver the payload in this `FILE`, or - for the standard input")
	flags.StringArrayVar(&lines, "header", nil, "one more `HEADER`, such as 'X-GitHub-Event: push' (repeatable)")
	flags.BoolVar(&asJSON, "json", false, "print the result as JSON")
	_ = command.MarkFlagRequired("sender")
	return command
}

// readPayload returns nil without a file.
func readPayload(stdin io.Reader, file string) ([]byte, error) {
	switch file {
	case "":
		return nil, nil
	case "-":
		return io.ReadAll(stdin)
	}
	return os.ReadFile(file) //nolint:gosec // the user names it
}

// delivery is an event that comes again and again.
type delivery struct {
	client                  http.Client
	sender, secret, address string
	signed                  string // the address that the sender signs; "": address
	header                  http.Header
	body                    []byte

	mu      sync.Mutex
	answers answers
}

// eventID has nothing that a header, JSON or a form writes in another way.
var eventID = regexp.MustCompile(`^[\w.:-]{1,255}$`)

// check says what is wrong, and repeats neither the address nor the secret: both may hold what nobody else must read.
func (d *delivery) check(id string, times int) error {
	address, err := url.Parse(d.address)
	_, known := eventSenders[d.sender]
	switch {
	case err != nil || address.Host == "" || address.Scheme != "http" && address.Scheme != "https":
		return errors.New("want a whole address, such as http://localhost:8080/webhooks/stripe")
	case !known:
		return fmt.Errorf("--sender: nobody knows %q here: see --help", d.sender)
	case d.secret == "" && d.sender != "api":
		return errors.New("which secret does the endpoint know? Say it in the environment variable " + secretVariable + ", or with --secret")
	case strings.TrimSpace(d.secret) != d.secret:
		return errors.New("the secret has white space around it")
	case times < 1 || times > maxTimes:
		return fmt.Errorf("--times: want a number from 1 to %d", maxTimes)
	case !eventID.MatchString(id):
		return errors.New("--id: want up to 255 letters, digits and the characters . : _ -")
	}
	return nil
}

// deliver sends one half at once and the other one after the other, if anybody is there.
func (d *delivery) deliver(ctx context.Context, times int) {
	defer d.client.CloseIdleConnections()
	var storm sync.WaitGroup
	atOnce := min((times+1)/2, maxAtOnce)
	for range atOnce {
		storm.Go(func() { d.send(ctx) })
	}
	storm.Wait()
	there := slices.ContainsFunc(d.answers, func(c *counted) bool { return c.Status > 0 })
	for n := atOnce; n < times && there && ctx.Err() == nil; n++ {
		d.send(ctx)
	}
}

// request is signed anew for each delivery, as senders do.
func (d *delivery) request(ctx context.Context) (*http.Request, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, d.address, bytes.NewReader(d.body))
	if err != nil {
		return nil, err
	}
	r.Header = d.header.Clone()
	signed := r.Clone(ctx)
	if d.signed != "" {
		if signed.URL, err = url.Parse(d.signed); err != nil {
			return nil, errors.New("--signed-url: want a whole address, such as https://example.com/webhooks/square")
		}
	}
	err = signing.Sign(signed, d.sender, d.secret, d.body, time.Now())
	r.Header = signed.Header
	return r, err
}

func (d *delivery) send(ctx context.Context) {
	began := time.Now()
	status, header, body, err := d.post(ctx)
	took := time.Since(began).Seconds()
	if failed := (*net.OpError)(nil); errors.As(err, &failed) {
		err = failed.Err // without the port, which differs
	}
	got := received{Kind: "refused", Status: status, Body: body}
	switch {
	case err != nil:
		got = received{Kind: "none", Body: err.Error()}
	case header.Get("Idempotent-Replayed") == "true":
		got.Kind = "replay"
	case status/100 == 2:
		got.Kind = "first"
	case header.Get("Retry-After") != "" && (status == http.StatusServiceUnavailable || status == http.StatusConflict):
		got.Kind = "in flight"
	}
	if d.secret != "" { // an endpoint may send back what it got
		got.Body = strings.ReplaceAll(got.Body, d.secret, "(the secret)")
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.answers = d.answers.add(got, took)
}

func (d *delivery) post(ctx context.Context) (status int, header http.Header, body string, err error) {
	request, err := d.request(ctx)
	if err != nil {
		return 0, nil, "", err
	}
	response, err := d.client.Do(request)
	if err != nil {
		return 0, nil, "", errors.Unwrap(err) // without the address
	}
	defer func() { _ = response.Body.Close() }()
	text, err := io.ReadAll(response.Body)
	return response.StatusCode, response.Header, string(text), err
}
