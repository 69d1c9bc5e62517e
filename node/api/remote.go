package api

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// WebService is a [Service] that can be offered over HTTPS.
type WebService interface {
	Service
	Authenticator
}

// Authenticator identifies the sender of an HTTPS request.
type Authenticator interface {
	// Authenticate returns the holder of a login token or API token, or an error with the code Unauthenticated. It is called for
	// every request, again once the body has been read, and every recheckInterval during a stream.
	Authenticate(ctx context.Context, token string) (Caller, error)
}

// How a [Caller] was authenticated.
const (
	ByPassword   = "password"
	ByLDAP       = "ldap"
	ByOIDC       = "oidc"
	ByAPIToken   = "api token"
	BySetupLink  = "setup link"
	ByInvitation = "invitation"
)

// Caller is the sender of a request.
type Caller struct {
	ID      string    `json:"id"` // of the person or API token; unique even if names are the same
	Name    string    `json:"name"`
	Role    string    `json:"role"`   // one of Roles; "": not logged in
	Method  string    `json:"method"` // ByPassword, …
	Login   string    `json:"login"`  // ID of the login or API token
	Expires time.Time `json:"expires"`
	TOTP    bool      `json:"totp"` // the user has switched one-time codes on
	// TOTPMissing says that the role requires one-time codes and the user has none. The login is good only for setting them up.
	TOTPMissing   bool `json:"totp_missing"`
	RecoveryCodes int  `json:"recovery_codes"` // how many the user has left

	Address netip.Addr     `json:"-"` // source address of the request
	Local   netip.AddrPort `json:"-"` // local address of the connection
	Origin  string         `json:"-"` // the page's URL: from WithPageURL, or else the request's https://HOST[:PORT]
}

type callerKey struct{}

// WithCaller returns the context of a request by c.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerOf returns the sender of an HTTPS request. On the control socket it returns the zero value.
func CallerOf(ctx context.Context) Caller {
	c, _ := ctx.Value(callerKey{}).(Caller)
	return c
}

type pageURLKey struct{}

// WithPageURL returns the context of a request whose links and redirects lead to url, which has no final slash.
func WithPageURL(ctx context.Context, url string) context.Context {
	return context.WithValue(ctx, pageURLKey{}, url)
}

// pageURL returns the URL of WithPageURL; "": none.
func pageURL(ctx context.Context) string {
	url, _ := ctx.Value(pageURLKey{}).(string)
	return url
}

// Cookie names. The __Host- prefix restricts a cookie to one host and to HTTPS.
const (
	LoginCookie   = "__Host-gatemesh"         // the token of a login
	browserCookie = "__Host-gatemesh-browser" // Credentials.Browser
	openIDCookie  = "__Host-gatemesh-oidc"    // OpenIDStart.Secret
)

// recheckInterval is how often a long request is authenticated again, so that a revocation ends it.
const recheckInterval = 500 * time.Millisecond

// RemoteHandler is like [Handler], for HTTPS: it serves each operation only to its [Audience]. identify adds the caller's
// identity to the request's context for other packages.
func RemoteHandler(s WebService, identify func(context.Context, Caller) context.Context, log *slog.Logger) http.Handler {
	mux := &Router{service: s, log: log, guard: func(op *Operation, h http.Handler) http.Handler { return authorize(op, h, s, identify) }}
	s.Routes(mux)
	mux.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		Refuse(w, Errorf(NotFound, "/api/v1/openapi.json lists them; "+olderGateway, "the gateway has no such operation"))
	})
	return &mux.mux
}

// TokenOf returns the API token or the token of the login with which a request was sent; "": none.
func TokenOf(r *http.Request) string {
	if scheme, token, ok := strings.Cut(r.Header.Get("Authorization"), " "); ok && strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return cookie(r, LoginCookie)
}

func cookie(r *http.Request, name string) string {
	if c, err := r.Cookie(name); err == nil {
		return c.Value
	}
	return ""
}

// authorize passes a request to next if its caller is in the operation's audience. It cancels a stream when the caller loses
// access.
func authorize(op *Operation, next http.Handler, a Authenticator, identify func(context.Context, Caller) context.Context) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		check := func() (Caller, error) {
			if op.Audience == Anybody {
				return Caller{}, nil
			}
			c, err := a.Authenticate(r.Context(), TokenOf(r))
			if err == nil && !op.Audience.Has(c.Role) {
				err = op.forbidden(c.Role)
			}
			if err == nil && c.TOTPMissing && !op.forTOTPSetup {
				err = Errorf(Forbidden, "set them up on the web page", "the role %s requires one-time codes", c.Role)
			}
			return c, err
		}
		c, err := check()
		if err != nil {
			Refuse(w, err)
			return
		}
		from, _ := netip.ParseAddrPort(r.RemoteAddr) // cannot fail over TCP
		c.Address, c.Origin = from.Addr().Unmap(), cmp.Or(pageURL(r.Context()), "https://"+r.Host)
		if at, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
			c.Local, _ = netip.ParseAddrPort(at.String())
		}
		ctx, cancel := context.WithCancel(identify(WithCaller(r.Context(), c), c))
		defer cancel()
		if op.Stream {
			go cancelWhen(ctx, cancel, func() bool { _, err := check(); return err != nil })
		}
		r = r.WithContext(ctx)
		r.Body = recheckedBody{r.Body, check}
		next.ServeHTTP(w, r)
	})
}

// recheckedBody authorizes the caller again at EOF, and returns an error if access was revoked. A caller can delay the body
// indefinitely, and no operation acts before it has read the whole body.
type recheckedBody struct {
	io.ReadCloser
	check func() (Caller, error)
}

func (b recheckedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if errors.Is(err, io.EOF) {
		if _, refusal := b.check(); refusal != nil {
			return 0, asError(refusal)
		}
	}
	return n, err
}

// cancelWhen polls revoked every recheckInterval until ctx ends, and calls cancel if it returns true.
func cancelWhen(ctx context.Context, cancel func(), revoked func() bool) {
	tick := time.NewTicker(recheckInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			if revoked() {
				cancel()
			}
		}
	}
}

func (op *Operation) forbidden(role string) error {
	may := slices.DeleteFunc(slices.Clone(Roles), func(r string) bool { return !op.Audience.Has(r) })
	if len(may) == 0 {
		return Errorf(Forbidden, "run the command on the gateway's machine", "this cannot be done over the network")
	}
	return Errorf(Forbidden, "it needs the role "+strings.Join(may, " or "), "the role %s may not do this", role)
}
