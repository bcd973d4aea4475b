//go:build !unix

package pgserver

import "context"

// Start returns [ErrUnsupported]. Guaranteeing that no server outlives its parent requires process groups.
func Start(context.Context, Options) (*Server, error) { return nil, ErrUnsupported }
