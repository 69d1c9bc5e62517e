package notify

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/mail"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"gatemesh/node/api"
)

// Size limits of a receiver's settings.
const (
	maxURL        = 2048 // bytes, also of User, Secret and an address
	maxCA         = 32 << 10
	maxKeyPair    = 16 << 10
	maxRecipients = 20
)

// defaultURLs are the US endpoints of the services.
var defaultURLs = map[string]string{
	api.ToPagerDuty: "https://events.pagerduty.com/v2/enqueue",
	api.ToOpsgenie:  "https://api.opsgenie.com",
}

var defaultPorts = map[string]string{"smtp": "587", "smtps": "465", "smtp+plain": "25", "udp": "514", "tcp": "514", "tls": "6514"}

// schemes returns the URL schemes for a kind of receiver, the usual one first.
func schemes(kind string) []string {
	switch kind {
	case api.ToEmail:
		return []string{"smtp", "smtps", "smtp+plain"}
	case api.ToSyslog:
		return []string{"udp", "tcp", "tls"}
	}
	return []string{"https", "http"}
}

// parseURL returns the receiver's URL. For non-HTTP schemes it adds the default port.
func parseURL(r api.NewReceiver) (*url.URL, error) {
	if !slices.Contains(api.ReceiverKinds, r.Kind) {
		hint := api.DidYouMean(r.Kind, api.ReceiverKinds, "use one of "+strings.Join(api.ReceiverKinds, ", "))
		return nil, api.Errorf(api.Invalid, hint, "there is no kind of receiver called %.20q", r.Kind)
	}
	known := schemes(r.Kind)
	hint := "write " + strings.Join(known, "://HOST or ") + "://HOST"
	u, err := url.Parse(cmp.Or(r.URL, defaultURLs[r.Kind]))
	switch {
	case err != nil || len(r.URL) > maxURL || u.Hostname() == "" || !slices.Contains(known, u.Scheme):
		return nil, api.Errorf(api.Invalid, hint, "the URL is missing, or is not valid for %s", r.Kind)
	case u.User != nil:
		return nil, api.Errorf(api.Invalid, "use --user and --secret", "the URL has a user or a password in it")
	case u.Port() == "" && defaultPorts[u.Scheme] != "":
		u.Host = net.JoinHostPort(u.Hostname(), defaultPorts[u.Scheme])
	}
	if port, err := strconv.ParseUint(cmp.Or(u.Port(), "1"), 10, 16); err != nil || port == 0 {
		return nil, api.Errorf(api.Invalid, "use one from 1 to 65535", "the URL has no valid port")
	}
	return u, nil
}

// Server returns the scheme and host of a receiver's URL, which are not secret, or "" if the URL is invalid.
func Server(r api.NewReceiver) string {
	u, err := parseURL(r)
	if err != nil {
		return ""
	}
	return u.Scheme + "://" + u.Host
}

// Check returns an *api.Error if a receiver is invalid, or its secret would be sent unencrypted.
func Check(r api.NewReceiver) error {
	u, err := parseURL(r)
	if err != nil {
		return err
	}
	if err := checkClientCertificate(r, u); err != nil {
		return err
	}
	addr, _ := netip.ParseAddr(u.Hostname())
	needsKey := defaultURLs[r.Kind] != ""
	switch {
	case len(r.User) > maxURL || len(r.Secret) > maxURL || strings.ContainsFunc(r.User+r.Secret, unicode.IsControl):
		return invalid("", "the user or the secret is too long, or not one line")
	case r.CA != "" && (len(r.CA) > maxCA || !x509.NewCertPool().AppendCertsFromPEM([]byte(r.CA))):
		return invalid("give a PEM file of at most 32 KiB", "the authority has no certificate")
	case r.Kind == api.ToSyslog && r.User+r.Secret != "":
		return invalid("leave them out", "syslog has no user and no secret")
	case r.Framing != "" && (r.Kind != api.ToSyslog || u.Scheme == "udp"):
		return invalid("leave out --framing", "only syslog over TCP or TLS has a framing")
	case !slices.Contains([]string{"", api.FramingOctetCounting, api.FramingNewline}, r.Framing):
		return invalid("use "+api.FramingOctetCounting+" or "+api.FramingNewline, "there is no such framing")
	case needsKey && (r.Secret == "" || r.User != ""):
		return invalid("give the integration's key with --secret", r.Kind+" needs a key, and no user")
	case r.User != "" && r.Secret == "" || r.Kind == api.ToEmail && r.User == "" && r.Secret != "":
		return invalid("give --user and --secret", "a login needs a user and a password")
	case r.Secret != "" && (u.Scheme == "smtp+plain" || u.Scheme == "http" && !addr.IsLoopback()):
		return invalid("use "+schemes(r.Kind)[0]+"://", "the secret would be sent unencrypted")
	case r.Kind != api.ToEmail && (r.From != "" || len(r.To) > 0):
		return invalid("leave out --from and --to", "only e-mail has a sender and recipients")
	case r.Kind != api.ToEmail:
		return nil
	case r.From == "" || len(r.To) == 0 || len(r.To) > maxRecipients:
		return invalid("give --from and --to", "e-mail needs a sender, and 1 to 20 recipients")
	}
	for _, a := range append([]string{r.From}, r.To...) {
		if _, err := mail.ParseAddress(a); err != nil || len(a) > 320 {
			return api.Errorf(api.Invalid, "write NAME@DOMAIN", "%.80q is not an e-mail address", a)
		}
	}
	return nil
}

func checkClientCertificate(r api.NewReceiver, u *url.URL) error {
	const hint = "give the certificate with --cert and its unencrypted key with --key, both in PEM"
	switch size := len(r.Certificate) + len(r.Key); {
	case size == 0:
		return nil
	case size > maxKeyPair:
		return invalid(hint, "the client certificate and its key are larger than 16 KiB")
	case !slices.Contains([]string{"https", "smtp", "smtps", "tls"}, u.Scheme):
		return invalid("use a scheme with TLS", "a client certificate needs TLS")
	}
	if _, err := tls.X509KeyPair([]byte(r.Certificate), []byte(r.Key)); err != nil {
		return invalid(hint, "the client certificate or its key is missing or damaged, or they do not match")
	}
	return nil
}

func invalid(hint, text string) error { return api.Errorf(api.Invalid, hint, "%s", text) }
