package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// These operations start and end logins. [ServeLogins] and [ServeOpenID] serve those that use cookies.
var (
	ShowLoginMethods = op[None, LoginMethods]("GET /v1/login", Anybody, "List the ways to log in", httpsOnly)
	ShowCaller       = op[None, Caller]("GET /v1/me", people, "Show the authenticated caller", httpsOnly, forTOTPSetup)
	LogIn            = op[Credentials, Caller]("POST /v1/login", Anybody, "Log in with a password", httpsOnly)
	LogInWithCode    = op[LinkCode, Caller]("POST /v1/login/code", Anybody, "Log in with the code of a setup link or an invitation", httpsOnly)
	LogOut           = op[None, None]("DELETE /v1/login", people, "Log out", httpsOnly, forTOTPSetup)
	BeginOpenID      = op[None, None]("GET /v1/login/oidc", Anybody, "Redirect to the OpenID provider", httpsOnly, redirects)
	FinishOpenID     = op[OpenIDCallback, None]("GET /v1/login/oidc/callback", Anybody, "Complete an OpenID login", httpsOnly, redirects)
)

// Logins authenticates people. A login's token is kept in an HttpOnly cookie.
type Logins interface {
	// Login checks the password of a user, or else of a person in the LDAP directory. Its errors have the codes
	// Unauthenticated, NeedsCode, Forbidden (no group has a role), TooMany and Unavailable (the directory).
	Login(ctx context.Context, c Credentials) (NewLogin, error)
	// LoginWithCode redeems the code of a setup link or an invitation.
	LoginWithCode(ctx context.Context, c LinkCode) (NewLogin, error)
	RevokeLogin(ctx context.Context, ref string) error
}

// LoginMethods is what the login page offers.
type LoginMethods struct {
	Setup bool   `json:"setup"` // the cluster has no administrator yet, and waits for its setup link
	LDAP  bool   `json:"ldap"`
	OIDC  string `json:"oidc"` // the provider's display name; "": none
}

// Credentials are the input of a password login.
type Credentials struct {
	Name     string `json:"name"`
	Password string `json:"password"`
	Code     string `json:"code,omitempty"` // one-time code (RFC 6238), or a recovery code
	// Browser is NewLogin.Browser from an earlier login. A known browser is not locked out by other clients' wrong passwords.
	Browser string `json:"-"`
}

// LinkCode is the code after the last slash of a [Link].
type LinkCode struct {
	Code string `json:"code"`
}

// NewLogin is a login with its secrets.
type NewLogin struct {
	Caller
	Token   string
	Browser string // "": leave the browser's cookie unchanged
}

// OpenIDLogins authenticates people through an OpenID provider. No gateway keeps state between the two steps.
type OpenIDLogins interface {
	BeginOpenID(ctx context.Context) (OpenIDStart, error)
	FinishOpenID(ctx context.Context, c OpenIDCallback) (NewLogin, error)
}

// OpenIDCallbackPath follows Caller.Origin in the redirect URI.
const OpenIDCallbackPath = "/api/v1/login/oidc/callback"

// OpenIDStart is the redirect that sends a browser to the provider.
type OpenIDStart struct {
	URL    string
	Secret string // kept in a cookie until the callback
}

// OpenIDCallback is the provider's authentication response: OpenID Connect Core 1.0, sections 3.1.2.5 and 3.1.2.6.
type OpenIDCallback struct {
	Code   string `query:"code"`
	State  string `query:"state"`
	Error  string `query:"error"`
	Secret string // OpenIDStart.Secret
}

// setCookie sets a cookie with the given lifetime; a negative lifetime deletes it. SameSite=Lax cookies are also sent on the
// redirect from the provider.
func setCookie(w http.ResponseWriter, name, value string, life time.Duration, site http.SameSite) {
	http.SetCookie(w, &http.Cookie{
		Name: name, Value: value, Path: "/", MaxAge: int(life.Seconds()), Secure: true, HttpOnly: true, SameSite: site,
	})
}

func (l NewLogin) setCookies(w http.ResponseWriter) {
	setCookie(w, LoginCookie, l.Token, 0, http.SameSiteStrictMode)
	if l.Browser != "" {
		setCookie(w, browserCookie, l.Browser, 365*24*time.Hour, http.SameSiteStrictMode)
	}
}

// maxLoginBody bounds what is read from a caller who has not logged in, in bytes.
const maxLoginBody = 4 << 10

func serveLogin[In any](mux *Router, o Op[In, Caller], login func(*http.Request, In) (NewLogin, error)) {
	mux.add(o.Operation, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readBody[In](w, r, maxLoginBody)
		if err != nil {
			return err
		}
		l, err := login(r, in)
		if err == nil {
			l.setCookies(w)
		}
		return replyWith(w, l.Caller, err)
	})
}

// ServeLogins serves [LogIn], [LogInWithCode] and [LogOut].
func ServeLogins(mux *Router, s Logins) {
	serveLogin(mux, LogIn, func(r *http.Request, c Credentials) (NewLogin, error) {
		c.Browser = cookie(r, browserCookie)
		return s.Login(r.Context(), c)
	})
	serveLogin(mux, LogInWithCode, func(r *http.Request, c LinkCode) (NewLogin, error) { return s.LoginWithCode(r.Context(), c) })
	mux.add(LogOut.Operation, func(w http.ResponseWriter, r *http.Request) error {
		c := CallerOf(r.Context())
		if c.Method == ByAPIToken {
			return Errorf(Invalid, "`gatemesh api-token revoke` ends it", "an API token cannot log out")
		}
		setCookie(w, LoginCookie, "", -time.Second, http.SameSiteStrictMode)
		return replyWith(w, None(nil), s.RevokeLogin(r.Context(), c.Login))
	})
}

// RefusalCookie passes the detail and hint of a failed OpenID login to the page, encoded like a URL query. It is a cookie
// because URL parameters would let anybody put text on the page.
const RefusalCookie = "__Host-gatemesh-refusal"

// ServeOpenID serves [BeginOpenID] and [FinishOpenID].
func ServeOpenID(mux *Router, s OpenIDLogins) {
	backToPage := func(w http.ResponseWriter, r *http.Request, err error) error {
		if err != nil && r.Context().Err() == nil { // else the browser has gone
			e := asError(err)
			if e.Code == Internal {
				mux.log.Error("request", "route", r.Pattern, "err", err)
				e = Errorf(Internal, "see the gateway's log", "the gateway could not answer")
			}
			why := url.Values{"detail": {e.Message}, "hint": {e.Hint}}.Encode()
			http.SetCookie(w, &http.Cookie{Name: RefusalCookie, Value: why, Path: "/", MaxAge: 60, Secure: true, SameSite: http.SameSiteLaxMode})
		}
		http.Redirect(w, r, pageURL(r.Context())+"/", http.StatusSeeOther)
		return nil
	}
	mux.add(BeginOpenID.Operation, func(w http.ResponseWriter, r *http.Request) error {
		start, err := s.BeginOpenID(r.Context())
		if err != nil {
			return backToPage(w, r, err)
		}
		setCookie(w, openIDCookie, start.Secret, 10*time.Minute, http.SameSiteLaxMode)
		http.Redirect(w, r, start.URL, http.StatusSeeOther)
		return nil
	})
	mux.add(FinishOpenID.Operation, func(w http.ResponseWriter, r *http.Request) error {
		back, err := decodeQuery[OpenIDCallback](r.URL.Query())
		if err != nil {
			return backToPage(w, r, err)
		}
		back.Secret = cookie(r, openIDCookie)
		setCookie(w, openIDCookie, "", -time.Second, http.SameSiteLaxMode)
		l, err := s.FinishOpenID(r.Context(), back)
		if err == nil {
			l.setCookies(w)
		}
		return backToPage(w, r, err)
	})
}
