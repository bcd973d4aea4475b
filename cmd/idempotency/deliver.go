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
	// secretEnv is the environment variable for the secret, which keeps it out of the shell history.
	secretEnv = "IDEMPOTENCY_SECRET" //nolint:gosec // This is a variable name, not a secret.

	maxTimes        = 1000
	maxConcurrent   = 50
	responseTimeout = 30 * time.Second // No provider waits longer for a response.
)

func newDeliver() *cobra.Command {
	d := delivery{client: http.Client{
		Timeout:       responseTimeout,
		Transport:     &http.Transport{MaxIdleConnsPerHost: maxConcurrent}, // It uses no proxy, so requests go only to the given URL.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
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
		Example: `  export ` + secretEnv + `=whsec_...
  idempotency deliver http://localhost:8080/webhooks/stripe --sender stripe

  # an event of yours
  idempotency deliver http://localhost:8080/webhooks/github --sender github \
    --body push.json --header 'X-GitHub-Event: push'`,
		Args: cobra.ExactArgs(1),
		RunE: func(command *cobra.Command, args []string) error {
			d.url = args[0]
			d.secret = cmp.Or(d.secret, os.Getenv(secretEnv))
			return d.run(command)
		},
	}
	flags := command.Flags()
	flags.StringVar(&d.sender, "sender", "", "who delivers: "+strings.Join(slices.Sorted(maps.Keys(eventTemplates)), ", "))
	flags.StringVar(&d.secret, "secret", "", "the secret that the endpoint knows ("+secretEnv+")")
	flags.IntVar(&d.times, "times", 20, "how often the event is delivered, at most 1000 times")
	flags.StringVar(&d.signedURL, "signed-url", "", "the `ADDRESS` that the sender knows, which Square and Twilio sign (default: URL)")
	flags.StringVar(&d.id, "id", newID(), "the event's id, also in a payload of yours (default: a new one)")
	flags.Lookup("id").DefValue = "" // Hide the random default from --help.
	flags.StringVar(&d.bodyFile, "body", "", "deliver the payload in this `FILE`, or - for the standard input")
	flags.StringArrayVar(&d.extraHeaders, "header", nil, "one more `HEADER`, such as 'X-GitHub-Event: push' (repeatable)")
	flags.BoolVar(&d.json, "json", false, "print the result as JSON")
	_ = command.MarkFlagRequired("sender")
	return command
}

// readPayload reads a file, or stdin if file is "-". It returns nil if file is empty.
func readPayload(stdin io.Reader, file string) ([]byte, error) {
	switch file {
	case "":
		return nil, nil
	case "-":
		return io.ReadAll(stdin)
	}
	return os.ReadFile(file) //nolint:gosec // The user chooses the file.
}

// delivery is the state of the deliver command, which sends one event repeatedly.
type delivery struct {
	client http.Client

	// These fields come from the command line.
	url          string
	signedURL    string // If it is empty, url is signed.
	sender       string
	secret       string
	id           string
	times        int
	bodyFile     string
	extraHeaders []string
	json         bool

	// These fields are set by prepareEvent.
	header http.Header
	body   []byte

	mu        sync.Mutex
	responses responseGroups
}

func (d *delivery) run(command *cobra.Command) error {
	ctx := command.Context()
	if err := d.validate(); err != nil {
		return err
	}
	if err := d.prepareEvent(command.InOrStdin()); err != nil {
		return err
	}
	// Report an invalid secret or signed URL once, before anything is sent.
	if _, err := d.newRequest(ctx); err != nil {
		return err
	}
	d.sendAll(ctx)
	if err := ctx.Err(); err != nil {
		return err
	}
	if d.json {
		return d.responses.printJSON(command.OutOrStdout(), d.id)
	}
	eventType := cmp.Or(d.header.Get("X-Github-Event"), d.header.Get("X-Gitlab-Event"), d.header.Get("X-Shopify-Topic"))
	return d.responses.printText(command.OutOrStdout(), d.id, eventType)
}

// prepareEvent builds the event's header and body from the flags.
func (d *delivery) prepareEvent(stdin io.Reader) error {
	payload, err := readPayload(stdin, d.bodyFile)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	d.header, d.body, err = newEvent(d.sender, d.id, payload)
	if err != nil {
		return err
	}
	for _, line := range d.extraHeaders {
		name, value, found := strings.Cut(line, ":")
		if !found {
			return errors.New("--header: want a name, a colon and a value")
		}
		d.header.Set(name, strings.TrimSpace(value))
	}
	return nil
}

// eventIDPattern allows only characters that need no escaping in a header, JSON or a form.
var eventIDPattern = regexp.MustCompile(`^[\w.:-]{1,255}$`)

// validate checks the flags. Its errors include neither the URL nor the secret, because both can hold credentials.
func (d *delivery) validate() error {
	_, known := eventTemplates[d.sender]
	switch {
	case !isHTTPURL(d.url):
		return errors.New("want a whole address, such as http://localhost:8080/webhooks/stripe")
	case !known:
		return fmt.Errorf("--sender: nobody knows %q here: see --help", d.sender)
	case d.secret == "" && d.sender != "api":
		return errors.New("which secret does the endpoint know? Say it in the environment variable " + secretEnv + ", or with --secret")
	case strings.TrimSpace(d.secret) != d.secret:
		return errors.New("the secret has white space around it")
	case d.times < 1 || d.times > maxTimes:
		return fmt.Errorf("--times: want a number from 1 to %d", maxTimes)
	case !eventIDPattern.MatchString(d.id):
		return errors.New("--id: want up to 255 letters, digits and the characters . : _ -")
	}
	return nil
}

func isHTTPURL(text string) bool {
	u, err := url.Parse(text)
	if err != nil {
		return false
	}
	return u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}

// sendAll sends half of the deliveries concurrently. If the endpoint responded to any, it sends the rest sequentially.
func (d *delivery) sendAll(ctx context.Context) {
	defer d.client.CloseIdleConnections()
	var wg sync.WaitGroup
	concurrent := min((d.times+1)/2, maxConcurrent)
	for range concurrent {
		wg.Go(func() { d.send(ctx) })
	}
	wg.Wait()
	reachable := slices.ContainsFunc(d.responses, func(group *responseGroup) bool { return group.Status > 0 })
	if !reachable {
		return
	}
	for n := concurrent; n < d.times && ctx.Err() == nil; n++ {
		d.send(ctx)
	}
}

// newRequest returns a request with a fresh signature, since providers sign each delivery separately.
func (d *delivery) newRequest(ctx context.Context) (*http.Request, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, d.url, bytes.NewReader(d.body))
	if err != nil {
		return nil, err
	}
	r.Header = d.header.Clone()
	signed := r.Clone(ctx)
	if d.signedURL != "" {
		signed.URL, err = url.Parse(d.signedURL)
		if err != nil {
			return nil, errors.New("--signed-url: want a whole address, such as https://example.com/webhooks/square")
		}
	}
	if err := signing.Sign(signed, d.sender, d.secret, d.body, time.Now()); err != nil {
		return nil, err
	}
	r.Header = signed.Header
	return r, nil
}

// send makes one delivery and records its response.
func (d *delivery) send(ctx context.Context) {
	start := time.Now()
	got, err := d.post(ctx)
	took := time.Since(start).Seconds()
	if err != nil {
		var opErr *net.OpError
		if errors.As(err, &opErr) {
			err = opErr.Err // Omit the local port, which would make identical failures differ.
		}
		got = response{Kind: kindNone, Body: err.Error()}
	}
	if d.secret != "" { // An endpoint may echo the request.
		got.Body = strings.ReplaceAll(got.Body, d.secret, "(the secret)")
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.responses = d.responses.add(got, took)
}

func (d *delivery) post(ctx context.Context) (response, error) {
	request, err := d.newRequest(ctx)
	if err != nil {
		return response{}, err
	}
	resp, err := d.client.Do(request)
	if err != nil {
		return response{}, errors.Unwrap(err) // The *url.Error would print the URL.
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return response{}, err
	}
	return response{Kind: classify(resp), Status: resp.StatusCode, Body: string(body)}, nil
}

func classify(resp *http.Response) responseKind {
	busy := resp.StatusCode == http.StatusServiceUnavailable || resp.StatusCode == http.StatusConflict
	switch {
	case resp.Header.Get("Idempotent-Replayed") == "true":
		return kindReplay
	case resp.StatusCode/100 == 2:
		return kindFirst
	case busy && resp.Header.Get("Retry-After") != "":
		return kindInFlight
	}
	return kindRejected
}
