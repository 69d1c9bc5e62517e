package service_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"gatemesh/node/api"
)

// As with Google, the login page is on another host than the issuer.
func TestNoRecordForLoginPageOfProvider(t *testing.T) {
	var isDown atomic.Bool
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Connection", "close")
		if isDown.Load() {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		self := "http://" + r.Host
		json.NewEncoder(w).Encode(map[string]string{
			"issuer":                 self,
			"authorization_endpoint": "https://Login.Corp.Example/auth",
			"token_endpoint":         self + "/token",
			"jwks_uri":               self + "/keys",
		})
	}))
	t.Cleanup(provider.Close)
	withService(t, func(t *testing.T, s *testService) {
		for _, down := range []bool{false, true} { // saving the settings again while it is down forgets nothing
			isDown.Store(down)
			must(s.Accounts.SetDirectory(t.Context(), api.Directory{OIDC: &api.OIDC{
				Name:         "SSO",
				Issuer:       provider.URL,
				ClientID:     "gatemesh",
				ClientSecret: "secret",
				Groups:       map[string]string{"*": api.RoleUser},
			}}))
			_, err := s.Rulebook.AddDNSRecord(t.Context(), api.NewDNSRecord{Name: "login.corp.example", Targets: []string{"10.0.0.5"}})
			if err == nil || !strings.Contains(err.Error(), "OpenID provider") {
				t.Errorf("provider down: %v: AddDNSRecord(login.corp.example) = %v, want a refusal that names the provider", down, err)
			}
		}
	})
}
