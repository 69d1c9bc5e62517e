package alert

import (
	"testing"

	"gatemesh/node/api"
)

func TestStoredSecretsGoToNoNewAddress(t *testing.T) {
	token := api.NewReceiver{URL: "https://hooks.example.com", Secret: "token", CA: "old"}
	path := api.NewReceiver{URL: "https://hooks.example.com/T0PSECRET"}
	for name, c := range map[string]struct {
		was    api.NewReceiver
		change api.ReceiverChange
		ok     bool
	}{
		"another severity":           {token, api.ReceiverChange{Severity: new(critical)}, true},
		"another host":               {token, api.ReceiverChange{URL: new("https://evil.example.com")}, false},
		"another path":               {token, api.ReceiverChange{URL: new("https://hooks.example.com/evil")}, false},
		"a guess of the URL":         {token, api.ReceiverChange{URL: &token.URL}, false},
		"another host and secret":    {token, api.ReceiverChange{URL: new("https://new.example.com"), Secret: new("new")}, true},
		"another CA":                 {token, api.ReceiverChange{CA: new("new")}, false},
		"no CA":                      {token, api.ReceiverChange{CA: new("")}, false},
		"another CA and secret":      {token, api.ReceiverChange{CA: new("new"), Secret: new("new")}, true},
		"another CA for a path":      {path, api.ReceiverChange{CA: new("new")}, false},
		"another URL without secret": {path, api.ReceiverChange{URL: new("https://new.example.com/new")}, true},
	} {
		if err := checkKeptSecrets(c.was, c.change); (err == nil) != c.ok {
			t.Errorf("%s: checkKeptSecrets = %v, want success: %v", name, err, c.ok)
		}
	}
}
