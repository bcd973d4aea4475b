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
		Short: "Test an endpoint with signed duplicates of one event",
		Long: `Send signed duplicates of one event to an endpoint and compare the responses.

Half of the deliveries, up to 50, are sent concurrently, and the rest one by
one. The endpoint passes if one delivery is processed and the others replay its
response with the header "Idempotent-Replayed: true".

Each run uses a new event ID, which also replaces the ID in a --body file. Use
--keep-id to keep the file's ID, or --id to choose one.

` + wrapText("Senders: "+senderList()+".", 79) + `
Use standard for Standard Webhooks, and svix for the same with Svix-* headers.
Use api for a client that sends an Idempotency-Key header; its secret is an
optional bearer token.

Exit status:
  0  the endpoint handled the duplicates correctly
  1  the input is invalid, or the endpoint is unreachable or returned an error
  2  the responses differ, or the event may have been processed more than once`,
		Example: `  export ` + secretEnv + `=whsec_...
  idempotency deliver http://localhost:8080/webhooks/stripe --sender stripe

  # Redeliver a saved event with its own ID
  idempotency deliver http://localhost:8080/webhooks/stripe --sender stripe \
    --body event.json --keep-id

  # Send your own payload and event type
  idempotency deliver http://localhost:8080/webhooks/github --sender github \
    --body push.json -H 'X-GitHub-Event: push'`,
		Args: cobra.ExactArgs(1),
		RunE: func(command *cobra.Command, args []string) error {
			d.url = args[0]
			d.sender = strings.ToLower(strings.TrimSpace(d.sender))
			d.hasIDFlag = command.Flags().Changed("id")
			d.columns = terminalWidth(command.ErrOrStderr()) // The standard output is wrapped in a buffer.
			d.secret = cmp.Or(d.secret, os.Getenv(secretEnv))
			return d.run(command)
		},
	}
	flags := command.Flags()
	flags.StringVar(&d.sender, "sender", "", "`NAME` of the provider to imitate (required)")
	flags.StringVar(&d.secret, "secret", "", "signing `SECRET` (default $"+secretEnv+")")
	flags.IntVar(&d.times, "times", 20, "send `N` deliveries, at most 1000")
	flags.StringVar(&d.signedURL, "signed-url", "", "public `URL` to sign, for Square and Twilio")
	flags.StringVar(&d.id, "id", "", "event `ID` (default: a new random ID)")
	flags.BoolVar(&d.keepID, "keep-id", false, "keep the event ID in the --body file")
	flags.StringVar(&d.bodyFile, "body", "", "read the payload from `FILE`, or - for standard input")
	flags.StringArrayVarP(&d.extraHeaders, "header", "H", nil, "set a `HEADER`, as 'Name: value' (repeatable)")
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
	client  http.Client
	columns int // This is the terminal's width.

	// These fields come from the command line.
	url          string
	signedURL    string // If it is empty, url is signed.
	sender       string
	secret       string
	id           string
	hasIDFlag    bool
	keepID       bool
	times        int
	bodyFile     string
	extraHeaders []string
	json         bool

	event event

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
	report := newDeliveryReport(d.event, d.responses)
	if d.json {
		return report.printJSON(command.OutOrStdout())
	}
	return report.printText(command.OutOrStdout(), d.idNote(), d.columns)
}

// idNote explains that the user's payload was sent under a different event ID. Otherwise the handler's failure on a
// payload that it has already seen would look like a failure of deduplication.
func (d *delivery) idNote() string {
	switch {
	case d.event.replacedID != "":
		return fmt.Sprintf("Note: the payload's event ID %s was replaced with %s. Use --keep-id to keep it.",
			printable([]byte(d.event.replacedID)), d.event.id)
	case d.bodyFile != "" && d.event.hasRandomID:
		return "Note: each run sends the payload as a new event. To redeliver this one, use --id " + d.event.id
	}
	return ""
}

// prepareEvent builds the event from the flags.
func (d *delivery) prepareEvent(stdin io.Reader) error {
	payload, err := readPayload(stdin, d.bodyFile)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	header, err := parseHeaders(d.extraHeaders)
	if err != nil {
		return fmt.Errorf("--header: %w", err)
	}
	template := eventTemplates[d.sender]
	id := cmp.Or(header.Get(template.idHeader), d.id)
	if d.keepID {
		id, err = template.idOf(payload)
		if err != nil {
			return fmt.Errorf("--body: %w", err)
		}
	}
	d.event, err = template.newEvent(id, payload)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	maps.Copy(d.event.header, header)
	return nil
}

var headerNamePattern = regexp.MustCompile("^[\\w!#$%&'*+.^`|~-]+$")

// parseHeaders parses lines of the form "Name: value". Its errors omit the line, which can hold credentials.
func parseHeaders(lines []string) (http.Header, error) {
	header := http.Header{}
	for _, line := range lines {
		name, value, found := strings.Cut(line, ":")
		name = strings.TrimSpace(name)
		if !found || !headerNamePattern.MatchString(name) {
			return nil, errors.New("invalid header: use the form 'X-GitHub-Event: push'")
		}
		header.Set(name, strings.TrimSpace(value))
	}
	return header, nil
}

// eventIDPattern allows only characters that need no escaping in a header, JSON or a form.
var eventIDPattern = regexp.MustCompile(`^[\w.:-]{1,255}$`)

// validate checks the flags. Its errors include neither the URL nor the secret, because both can hold credentials.
func (d *delivery) validate() error {
	template, known := eventTemplates[d.sender]
	switch {
	case !isHTTPURL(d.url):
		return errors.New("invalid URL: use a full URL with http:// or https://, such as http://localhost:8080/webhooks/stripe")
	case !known:
		return fmt.Errorf("--sender: unknown sender %q: use one of %s", d.sender, senderList())
	case d.secret == "" && d.sender != "api":
		return errors.New("no signing secret: set " + secretEnv + " or --secret to the endpoint's secret")
	case strings.TrimSpace(d.secret) != d.secret:
		return errors.New("the secret has leading or trailing whitespace: remove it")
	case d.times < 1 || d.times > maxTimes:
		return fmt.Errorf("--times: must be between 1 and %d", maxTimes)
	case d.hasIDFlag && !eventIDPattern.MatchString(d.id):
		return errors.New("--id: must be 1 to 255 letters, digits or the characters . : _ -")
	case d.keepID && d.hasIDFlag:
		return errors.New("--keep-id and --id both specify the event ID: use one of them")
	case d.keepID && template.idField == "":
		return fmt.Errorf("--keep-id: %s sends the event ID in a header, not in the payload: use --id", d.sender)
	case d.keepID && d.bodyFile == "":
		return errors.New("--keep-id: there is no payload to take the ID from: add --body")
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
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, d.url, bytes.NewReader(d.event.body))
	if err != nil {
		return nil, err
	}
	r.Header = d.event.header.Clone()
	r.Host = cmp.Or(r.Header.Get("Host"), r.Host) // The client ignores a Host entry in the header.
	signed := r.Clone(ctx)
	if d.signedURL != "" {
		signed.URL, err = url.Parse(d.signedURL)
		if err != nil {
			return nil, errors.New("--signed-url: invalid URL: use a full URL, such as https://example.com/webhooks/square")
		}
	}
	if err := signing.Sign(signed, d.sender, d.secret, d.event.body, time.Now()); err != nil {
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
		got.Body = strings.ReplaceAll(got.Body, d.secret, "[redacted]")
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
	return kindError
}
