package directorytest

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
)

// Provider is oidc-provider from npm. Its login page has the inputs "login" and "password" and one button, and loads
// nothing else. It demands PKCE, and revokes a grant if one of its refresh tokens is used twice.
type Provider struct {
	Settings api.OIDC

	process
	command []string
	groups  map[string][]string
}

// OpenID starts a provider that sends browsers back to gateways at these origins, such as https://127.0.0.1:7443.
func OpenID(t testing.TB, origins ...string) *Provider {
	t.Helper()
	testenv.SkipUnlessLong(t, "oidc-provider must be installed with npm")
	need(t, "node", "npm")
	port := freePorts(t, 1)[0]
	p := &Provider{command: []string{"node", "provider.mjs", install(t), port}, groups: map[string][]string{}}
	for _, origin := range origins {
		p.command = append(p.command, origin+api.OpenIDCallbackPath)
	}
	p.dir = t.TempDir()
	p.addr = "127.0.0.1:" + port
	p.Settings = api.OIDC{
		Name: "Lab", Issuer: "http://" + p.addr, ClientID: "gatemesh", ClientSecret: "Cl1ent.secret",
		Groups: map[string]string{},
	}
	for _, person := range people {
		p.SetGroups(t, person.name, person.group)
		if person.role != "" {
			p.Settings.Groups[person.group] = person.role
		}
	}
	unpack(t, p.dir, "provider.mjs")
	p.Restart(t)
	return p
}

// install returns a directory with the packages of package-lock.json. The directory is kept for later runs.
func install(t testing.TB) string {
	t.Helper()
	lock, err := files.ReadFile("package-lock.json")
	check(t, err)
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = os.TempDir()
	}
	dir := filepath.Join(cache, fmt.Sprintf("gatemesh-oidc-provider-%.6x", sha256.Sum256(lock)))
	if _, err := os.Stat(dir); err == nil {
		return dir
	}
	check(t, os.MkdirAll(cache, 0o700))
	fresh, err := os.MkdirTemp(cache, "gatemesh-npm-")
	check(t, err)
	defer os.RemoveAll(fresh)
	unpack(t, fresh, "package.json", "package-lock.json")
	npm := exec.Command("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
	npm.Dir = fresh
	if out, err := npm.CombinedOutput(); err != nil {
		t.Fatalf("npm ci: %v\n%s", err, out)
	}
	_ = os.Rename(fresh, dir) // another test may have been faster
	return dir
}

// Restart has the provider forget its tokens and sign with a new key.
func (p *Provider) Restart(t testing.TB) {
	t.Helper()
	p.start(t, p.command...)
}

// SetGroups adds a person or replaces their groups. Without groups it removes the person.
func (p *Provider) SetGroups(t testing.TB, name string, groups ...string) {
	t.Helper()
	p.groups[name] = groups
	b, err := json.Marshal(p.groups)
	check(t, err)
	check(t, os.WriteFile(filepath.Join(p.dir, "people.new"), b, 0o600))
	check(t, os.Rename(filepath.Join(p.dir, "people.new"), filepath.Join(p.dir, "people.json")))
}

// Visit logs the named person in at the provider, as a new browser would, and returns the callback that the gateway
// receives.
func (p *Provider) Visit(t testing.TB, start api.OpenIDStart, name string) api.OpenIDCallback {
	t.Helper()
	jar, err := cookiejar.New(nil)
	check(t, err)
	browser := http.Client{
		Jar: jar, Transport: &http.Transport{DisableKeepAlives: true},
		CheckRedirect: func(r *http.Request, _ []*http.Request) error {
			if r.URL.Host != p.addr {
				return http.ErrUseLastResponse
			}
			return nil
		},
	}
	page, err := browser.Get(start.URL)
	check(t, err)
	page.Body.Close()
	if page.StatusCode == http.StatusOK {
		page, err = browser.PostForm(page.Request.URL.String(), url.Values{"login": {name}, "password": {Password}})
		check(t, err)
		page.Body.Close()
	}
	back, err := page.Location()
	if err != nil {
		t.Fatalf("the provider answers %s", page.Status)
	}
	q := back.Query()
	return api.OpenIDCallback{Code: q.Get("code"), State: q.Get("state"), Error: q.Get("error"), Secret: start.Secret}
}
