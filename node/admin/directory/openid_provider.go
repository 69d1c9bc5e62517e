package directory

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"gatemesh/node/api"
)

const openIDProvider = "the OpenID provider"

// provider is the result of OpenID discovery.
type provider struct {
	*oidc.Provider
	client oauth2.Config
}

// limit returns a context with timeout d that carries the HTTP client for go-oidc and oauth2.
func (o OpenID) limit(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, d)
	return oidc.ClientContext(ctx, &http.Client{
		Transport: limitedTransport{ctx, &http.Transport{
			Proxy: o.Dialer.Proxy, DialContext: o.Dialer.DialContext, TLSClientConfig: trust(o.CA), DisableKeepAlives: true,
			MaxResponseHeaderBytes: 64 << 10, TLSHandshakeTimeout: timeout,
		}},
		// Following a redirect could leak the client secret.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}), cancel
}

// limitedTransport limits the response size and binds requests to ctx, because go-oidc fetches keys with a context that is never
// cancelled.
type limitedTransport struct {
	ctx  context.Context
	next http.RoundTripper
}

func (t limitedTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(r.WithContext(t.ctx))
	if err == nil {
		resp.Body = http.MaxBytesReader(nil, resp.Body, maxAnswer)
	}
	return resp, err
}

// discover fetches the provider's discovery document. The error is a [Fault].
func (o OpenID) discover(ctx context.Context, origin string) (*provider, error) {
	found, err := oidc.NewProvider(ctx, o.Issuer)
	if err != nil {
		return nil, o.fault(err)
	}
	var offer struct {
		Scopes  []string `json:"scopes_supported"`
		Methods []string `json:"token_endpoint_auth_methods_supported"`
		Keys    string   `json:"jwks_uri"`
	}
	if err := found.Claims(&offer); err != nil {
		return nil, o.fault(err)
	}
	p := &provider{found, oauth2.Config{
		ClientID: o.ClientID, ClientSecret: o.ClientSecret, Endpoint: found.Endpoint(), RedirectURL: origin + api.OpenIDCallbackPath,
		Scopes: o.scopes(offer.Scopes),
	}}
	endpoints := []string{p.client.Endpoint.AuthURL, p.client.Endpoint.TokenURL, offer.Keys}
	if info := found.UserInfoEndpoint(); info != "" {
		endpoints = append(endpoints, info)
	}
	for _, endpoint := range endpoints {
		if u, err := url.Parse(endpoint); err != nil || u.Scheme != "https" && !(isLoopbackHTTP(u) && strings.HasPrefix(o.Issuer, "http:")) {
			return nil, o.fault(fmt.Errorf("its endpoint %q is not https", endpoint))
		}
	}
	// By default oauth2 tries both authentication styles, and so would send a code or refresh token twice.
	p.client.Endpoint.AuthStyle = oauth2.AuthStyleInHeader
	if len(offer.Methods) > 0 && !slices.Contains(offer.Methods, "client_secret_basic") {
		p.client.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return p, nil
}

// scopes returns the scopes to request, given the scopes listed in the provider's discovery document.
func (o OpenID) scopes(listed []string) []string {
	wanted := o.Scopes
	if len(wanted) == 0 {
		// Some providers reject unknown scopes. If a provider lists no scopes, request the standard ones.
		wanted = slices.DeleteFunc([]string{oidc.ScopeProfile, oidc.ScopeEmail, oidc.ScopeOfflineAccess, o.claim()}, func(scope string) bool {
			return !slices.Contains(listed, scope) && (listed != nil || scope == o.claim())
		})
	}
	all := []string{oidc.ScopeOpenID}
	for _, scope := range wanted {
		if !slices.Contains(all, scope) {
			all = append(all, scope)
		}
	}
	return all
}

// oauthError returns the token endpoint's error code (RFC 6749, section 5.2), or "" if there is none.
func oauthError(err error) string {
	if refused, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		return refused.ErrorCode
	}
	return ""
}

func refusesClient(code string) bool {
	return code == "invalid_client" || code == "unauthorized_client"
}

// refusesToken reports whether the token endpoint has refused a refresh token. RFC 6749, section 5.2, specifies invalid_grant,
// but providers also use other codes. So any code counts, unless it concerns the client or the provider's own state.
func refusesToken(err error) bool {
	refused, ok := errors.AsType[*oauth2.RetrieveError](err)
	if !ok || refused.Response.StatusCode > http.StatusForbidden || refusesClient(refused.ErrorCode) {
		return false
	}
	if refused.Response.StatusCode == http.StatusUnauthorized && refused.ErrorCode != "invalid_grant" { // 401 is about the client
		return false
	}
	return !slices.Contains([]string{"", "unsupported_grant_type", "server_error", "temporarily_unavailable", "slow_down"}, refused.ErrorCode)
}

// failsForToken reports whether the refresh token may have caused a token endpoint error. That excludes overload and proxy
// errors.
func failsForToken(err error) bool {
	refused, ok := errors.AsType[*oauth2.RetrieveError](err)
	return ok && refused.Response.StatusCode <= http.StatusInternalServerError && refused.Response.StatusCode != http.StatusTooManyRequests
}

func (o OpenID) fault(err error) *Fault {
	if refused, ok := errors.AsType[*oauth2.RetrieveError](err); ok { // its text may quote the request, including secrets
		err = fmt.Errorf("the token endpoint answers %d %.64q", refused.Response.StatusCode, refused.ErrorCode)
		if refusesClient(refused.ErrorCode) {
			return &Fault{openIDProvider + " refuses the gateway's own account", err.Error(), "check client ID and client secret"}
		}
	}
	if other, ok := errors.AsType[*oidc.IssuerMismatchError](err); ok {
		return &Fault{
			openIDProvider + " is not the one in the settings", fmt.Sprintf("it calls itself %.200q, not %q", other.Discovered, o.Issuer),
			"the issuer must match to the last slash",
		}
	}
	if late, ok := errors.AsType[*oidc.TokenExpiredError](err); ok {
		return &Fault{"the clocks of the gateway and " + openIDProvider + " differ", late.Error(), "set both by NTP"}
	}
	return explain(openIDProvider, err)
}
