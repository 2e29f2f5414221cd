package main

import (
	"context"

	"github.com/tikv/client-go/v2/tikv"
)

// kvBackoffer retries for up to five seconds.
func kvBackoffer(ctx context.Context) *tikv.Backoffer {
	return tikv.NewBackofferWithVars(ctx, 5000, nil)
}
