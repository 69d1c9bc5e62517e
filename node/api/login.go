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
	ShowCaller       = op[None, Caller]("GET /v1/me", people, "Show who is asking", httpsOnly, forTOTPSetup)
	LogIn            = op[Credentials, Caller]("POST /v1/login", Anybody, "Log in with a password", httpsOnly)
	LogInWithCode    = op[LinkCode, Caller]("POST /v1/login/code", Anybody, "Log in with the code of a setup link or an invitation", httpsOnly)
	LogOut           = op[None, None]("DELETE /v1/login", people, "Log out", httpsOnly, forTOTPSetup)
	BeginOpenID      = op[None, None]("GET /v1/login/oidc", Anybody, "Go to the OpenID provider", httpsOnly, redirects)
	FinishOpenID     = op[OpenIDCallback, None]("GET /v1/login/oidc/callback", Anybody, "Come back from the OpenID provider", httpsOnly, redirects)
)

// Logins lets people in. The token of a login travels in a cookie that scripts cannot read.
type Logins interface {
	// Login checks the password of a user, or else of a person in the LDAP directory. Its errors have the codes
	// Unauthenticated, NeedsCode, Forbidden (no group has a role), TooMany and Unavailable (the directory).
	Login(ctx context.Context, c Credentials) (NewLogin, error)
	// LoginWithCode spends the code of a setup link or an invitation.
	LoginWithCode(ctx context.Context, c LinkCode) (NewLogin, error)
	RevokeLogin(ctx context.Context, ref string) error
}

// LoginMethods is what the login page offers.
type LoginMethods struct {
	Setup bool   `json:"setup"` // the cluster has no administrator yet, and waits for its setup link
	LDAP  bool   `json:"ldap"`
	OIDC  string `json:"oidc"` // the provider's name for people; "": there is none
}

// Credentials are what a person types.
type Credentials struct {
	Name     string `json:"name"`
	Password string `json:"password"`
	Code     string `json:"code,omitempty"` // one-time code (RFC 6238), or a recovery code
	// Browser is NewLogin.Browser of an earlier login. With it, the wrong passwords of others lock nobody out.
	Browser string `json:"-"`
}

// LinkCode is what stands after the last slash of a link.
type LinkCode struct {
	Code string `json:"code"`
}

// NewLogin is a login with its secrets.
type NewLogin struct {
	Caller
	Token   string
	Browser string // "": the browser keeps what it has
}

// OpenIDLogins lets people in whom an OpenID provider knows. No gateway keeps state between the two steps.
type OpenIDLogins interface {
	BeginOpenID(ctx context.Context) (OpenIDStart, error)
	FinishOpenID(ctx context.Context, c OpenIDCallback) (NewLogin, error)
}

// OpenIDCallbackPath follows Caller.Origin in the redirect URI.
const OpenIDCallbackPath = "/api/v1/login/oidc/callback"

// OpenIDStart sends a browser to the provider.
type OpenIDStart struct {
	URL    string
	Secret string // that the browser keeps meanwhile; fit for a cookie
}

// OpenIDCallback is what a browser brings back: OpenID Connect Core 1.0, sections 3.1.2.5 and 3.1.2.6.
type OpenIDCallback struct {
	Code   string `query:"code"`
	State  string `query:"state"`
	Error  string `query:"error"`
	Secret string // of OpenIDStart
}

// setCookie sets a cookie for some time; a negative one deletes it. Lax ones come back from the provider's site, too.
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

// RefusalCookie tells the page, in the form of a URL's query, the detail and hint of a failed login by OpenID. In a URL,
// anybody could make the page show their words.
const RefusalCookie = "__Host-gatemesh-refusal"

// ServeOpenID serves [BeginOpenID] and [FinishOpenID].
func ServeOpenID(mux *Router, s OpenIDLogins) {
	backToPage := func(w http.ResponseWriter, r *http.Request, err error) error {
		if err != nil && r.Context().Err() == nil { // else the browser has gone
			e := asError(err)
			if e.Code == Internal {
				mux.log.Error("request", "route", r.Pattern, "err", err)
				e = Errorf(Internal, "its log says why", "the gateway could not answer")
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
