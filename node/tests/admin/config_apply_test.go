package admin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// document parses the fields of an [api.ConfigApply], where those of its Config stand at the top level.
func document(t *testing.T, format string, args ...any) (a api.ConfigApply) {
	t.Helper()
	text := []byte("{" + fmt.Sprintf(format, args...) + "}")
	nodetest.NoError(t, json.Unmarshal(text, &a))
	nodetest.NoError(t, json.Unmarshal(text, &a.Config))
	return a
}

// applyTwice applies a document and checks the changes. It then checks that neither the same document nor an export writes
// anything.
func applyTwice(ctx context.Context, t *testing.T, g *nodetest.Gateway, a api.ConfigApply, want string) {
	t.Helper()
	out, err := g.ApplyConfig(ctx, a)
	nodetest.NoError(t, err)
	var got []string
	for _, c := range out.Changes {
		got = append(got, strings.TrimSpace(c.What+" "+c.Object+" "+strings.Join(c.Fields, ", ")))
	}
	if got := strings.Join(got, "; "); got != want {
		t.Errorf("changes:\n%s\nwant:\n%s", got, want)
	}
	time.Sleep(2 * time.Second) // for the background work on the devices of disabled owners
	store := g.Store()
	for i, again := range []api.ConfigApply{a, {Config: nodetest.Must(g.Config(ctx, false))}, {Config: nodetest.Must(g.Config(ctx, true))}} {
		if again.Config.Rules != nil { // an apply stores the defaults of a new cluster
			again.Config.Rules.Defaults = api.RuleDefaults{}
		}
		before := store.Digest()
		if out, err := g.ApplyConfig(ctx, again); err != nil || len(out.Changes) > 0 || !bytes.Equal(before, store.Digest()) {
			t.Errorf("repetition %d of %q: %v, %v, or the store has changed", i, want, out.Changes, err)
		}
	}
}

// applyRefused checks that a document is refused without a write and without showing a secret.
func applyRefused(ctx context.Context, t *testing.T, g *nodetest.Gateway, a api.ConfigApply, says string) {
	t.Helper()
	store := g.Store()
	synctest.Wait()
	before := store.Digest()
	_, err := g.ApplyConfig(ctx, a)
	e, ok := errors.AsType[*api.Error](err)
	if !ok || !strings.Contains(e.Message, says) || strings.Contains(e.Message+e.Hint, "hush") || !bytes.Equal(before, store.Digest()) {
		t.Errorf("got %v, want %q and an unchanged store", err, says)
	}
}

// Applying an export or an old file does not make valid what an evicted gateway wrote or knows.
func TestConfigAfterAnEviction(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestEnrolKeyEndsWithAnEviction")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		a, b, stolen := nodetest.Three(t, nodetest.New(t, 32))
		const key = `"enrol_keys":[{"name":"kiosks","secret":"%026d","expires":"2001-01-01T00:00:00Z"%s}]`
		nodetest.Must(a.ApplyConfig(ctx, document(t, key, 1, "")))
		time.Sleep(time.Second)
		a.Disconnect()
		time.Sleep(5 * time.Second)
		nodetest.Must(stolen.ApplyConfig(ctx, document(t, key+`,"users":[{"name":"eve","role":"admin","groups":["staff"],"password":"a long password"}],
			"receivers":[{"name":"spy","kind":"syslog","url":"udp://10.9.9.9"}]`, 1, `,"tags":["admins"]`)))
		time.Sleep(time.Second)
		stolen.Kill()
		nodetest.Must(a.EvictGateway(ctx, stolen.Name, api.EvictOptions{}))
		a.Reconnect()
		time.Sleep(time.Minute)

		export := nodetest.Must(b.Config(ctx, true))
		if got := string(nodetest.Must(json.Marshal([]any{export.Users, export.Receivers}))); got != `[null,null]` {
			t.Errorf("exported: %s", got)
		}
		applyTwice(ctx, t, b, document(t, key, 1, ""), "")
		applyRefused(ctx, t, b, document(t, key, 1, `,"uses":5`), "is suspended")
		applyTwice(ctx, t, b, document(t, key, 2, ""), "changed enrol key kiosks secret")
		if _, err := b.Login(ctx, api.Credentials{Name: "eve", Password: "a long password"}); err == nil {
			t.Error("eve has logged in with a password that the evicted gateway knows")
		}
	})
}
