package client

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// The examples of RFC 6052, section 2.4.
func TestNAT64Prefixes(t *testing.T) {
	for text, want := range map[string]string{
		"2001:db8::/32":         "2001:db8:c000:221::",
		"2001:db8:100::/40":     "2001:db8:1c0:2:21::",
		"2001:db8:122::/48":     "2001:db8:122:c000:2:2100::",
		"2001:db8:122:300::/56": "2001:db8:122:3c0:0:221::",
		"2001:db8:122:344::/64": "2001:db8:122:344:c0:2:2100::",
		"2001:db8:122:344::/96": "2001:db8:122:344::192.0.2.33",
		"64:ff9b::/96":          "64:ff9b::192.0.2.33",
		"2001:db8:c000:aa::/96": "2001:db8:c000:aa::192.0.2.33", // contains 192.0.0.170 where a /32 would
	} {
		prefix := netip.MustParsePrefix(text)
		if got := embed(prefix, netip.MustParseAddr("192.0.2.33")); got != netip.MustParseAddr(want) {
			t.Errorf("embed(%v, 192.0.2.33) = %v, want %s", prefix, got, want)
		}
		answers := []netip.Addr{
			nat64Addresses[0], netip.MustParseAddr("::ffff:192.0.0.170"), netip.MustParseAddr("ff00::192.0.0.170"),
			netip.MustParseAddr("2001:db8::80"), embed(prefix, nat64Addresses[1]), embed(prefix, nat64Addresses[0]),
		}
		if got := nat64Prefixes(answers); !slices.Equal(got, []netip.Prefix{prefix}) {
			t.Errorf("nat64Prefixes(%v) = %v, want only %v", answers, got, prefix)
		}
	}
}

func TestFirstOf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		after := func(d time.Duration, result int, err error) func(context.Context) (int, error) {
			return func(context.Context) (int, error) { time.Sleep(d); return result, err }
		}
		hangs := func(ctx context.Context) (int, error) { <-ctx.Done(); return 0, ctx.Err() }
		first, second := errors.New("first"), errors.New("second")
		var discarded []int
		discard := func(n int) { discarded = append(discarded, n) }

		// The second attempt begins after the gap, the third when the second fails, and the fourth never.
		start := time.Now()
		got, failures := firstOf(t.Context(), time.Second, discard, hangs, after(0, 0, first), after(0, 3, nil), after(0, 4, nil))
		if got != 3 || failures != nil {
			t.Errorf("firstOf = %d, %v; want 3, nil", got, failures)
		}
		if took := time.Since(start); took != time.Second {
			t.Errorf("firstOf took %v, want one gap of 1s", took)
		}
		if discarded != nil {
			t.Errorf("firstOf has discarded %v, want nothing", discarded)
		}

		if got, _ := firstOf(t.Context(), time.Second, discard, after(time.Minute, 1, nil), after(0, 2, nil)); got != 2 || !slices.Equal(discarded, []int{1}) {
			t.Errorf("with a slow first attempt, firstOf = %d and discards %v, want 2 and [1]", got, discarded)
		}
		if _, failures := firstOf(t.Context(), time.Second, nil, after(time.Minute, 0, first), after(0, 0, second)); !slices.Equal(failures, []error{first, second}) {
			t.Errorf("the failures are %v, want [first second], the order of the attempts", failures)
		}
	})
}
