//go:build no_inbox

package main

import (
	"context"
	"errors"
)

func useInbox(context.Context, client, string, []string) error {
	return errors.New("this version has no inbox")
}
