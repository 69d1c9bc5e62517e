// Package health reports a gateway's health to load balancers, orchestrators and systemd. The endpoints are unauthenticated, so
// responses are cheap and contain no names, addresses or paths.
//
//	/livez     whether its loops run; if not, only a restart helps
//	/readyz    whether new devices may be sent to it
//	/healthz   whether each of its components works
//	/role      whether it is active, or what ?is= names
package health

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// Gateway is the source of the health state. Only Live may block.
type Gateway interface {
	// Live is [Liveness.Live].
	Live(context.Context) bool
	// State returns one of Roles, and the reason why the gateway takes no devices, or "" if it does.
	State() (role, reason string)
	// Components returns a slice that belongs to the caller.
	Components() []Component
}

// Roles are the states of a gateway.
var Roles = []string{"active", "standby", "draining", "starting", "stopping", "silenced", "unavailable"}

// Component is a part of a gateway that can fail.
type Component struct {
	Name    string `json:"name"`
	OK      bool   `json:"ok"`
	Problem string `json:"problem,omitempty"`
}

// Check returns a Component, with Problem set only if it fails.
func Check(name string, fails bool, problem string) Component {
	if !fails {
		problem = ""
	}
	return Component{name, !fails, problem}
}

const stuck = "its loops are stuck"

// answer is the JSON response of all routes.
type answer struct {
	OK         bool        `json:"ok"`
	Role       string      `json:"role,omitempty"`
	Reason     string      `json:"reason,omitempty"`
	Components []Component `json:"components,omitempty"`
}

// Routes returns handlers by their patterns for [http.ServeMux]. They answer GET and HEAD with 200 or 503.
func Routes(g Gateway) map[string]http.Handler {
	h := handlers{g}
	return map[string]http.Handler{
		"GET /livez": http.HandlerFunc(h.livez), "GET /readyz": http.HandlerFunc(h.readyz),
		"GET /healthz": http.HandlerFunc(h.healthz), "GET /role": http.HandlerFunc(h.role),
	}
}

type handlers struct{ Gateway }

// state returns State, or "unavailable" if the gateway is stuck and State may be stale.
func (h handlers) state(ctx context.Context) (role, reason string) {
	if !h.Live(ctx) {
		return "unavailable", stuck
	}
	return h.State()
}

func (h handlers) livez(w http.ResponseWriter, r *http.Request) {
	if h.Live(r.Context()) {
		reply(w, r, answer{OK: true}, "ok")
	} else {
		reply(w, r, answer{Reason: stuck}, stuck)
	}
}

func (h handlers) readyz(w http.ResponseWriter, r *http.Request) {
	role, reason := h.state(r.Context())
	text := "ok"
	if reason != "" {
		text = role + ": " + reason
	}
	reply(w, r, answer{OK: reason == "", Role: role, Reason: reason}, text)
}

func (h handlers) role(w http.ResponseWriter, r *http.Request) {
	wanted := strings.Split(cmp.Or(strings.Join(r.URL.Query()["is"], ","), "active"), ",")
	if slices.ContainsFunc(wanted, func(role string) bool { return !slices.Contains(Roles, role) }) {
		http.Error(w, "there is no such role; use "+strings.Join(Roles, ", "), http.StatusBadRequest)
		return
	}
	role, reason := h.state(r.Context())
	reply(w, r, answer{OK: slices.Contains(wanted, role), Role: role, Reason: reason}, role)
}

// healthz uses the output format and parameters of the Kubernetes API server.
func (h handlers) healthz(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	excluded := strings.Split(strings.Join(query["exclude"], ","), ",")
	loops := Check("loops", !h.Live(r.Context()), stuck)
	a, lines := answer{OK: true}, ""
	for _, c := range append([]Component{loops}, h.Components()...) {
		switch {
		case slices.Contains(excluded, c.Name):
			lines += fmt.Sprintf("[+]%s excluded: ok\n", c.Name)
			continue
		case c.OK:
			lines += fmt.Sprintf("[+]%s ok\n", c.Name)
		default:
			lines += fmt.Sprintf("[-]%s failed: %s\n", c.Name, c.Problem)
		}
		a.OK, a.Components = a.OK && c.OK, append(a.Components, c)
	}
	switch {
	case !a.OK:
		reply(w, r, a, lines+"healthz check failed")
	case query.Has("verbose"):
		reply(w, r, a, lines+"healthz check passed")
	default:
		reply(w, r, a, "ok")
	}
}

// reply writes a as JSON if the client requests that, and text otherwise.
func reply(w http.ResponseWriter, r *http.Request, a answer, text string) {
	contentType := "text/plain; charset=utf-8"
	if r.URL.Query().Has("json") || strings.Contains(r.Header.Get("Accept"), "application/json") {
		b, _ := json.Marshal(a) // texts and booleans always encode
		contentType, text = "application/json", string(b)
	}
	w.Header().Set("Content-Type", contentType)
	w.Header().Set("Cache-Control", "no-store")
	if !a.OK {
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	fmt.Fprintln(w, text)
}
