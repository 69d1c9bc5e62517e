package rpc

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"strings"
	"testing"

	"gatemesh/internal/fault"
)

func TestCertificateErrorsNameTheirRemedy(t *testing.T) {
	cert := &x509.Certificate{DNSNames: []string{"localhost"}}
	for want, cause := range map[string]error{
		"if the server has the cluster's own certificate: add gw1.example.org to the names in `gatemesh cluster set admin-names` [at a gateway]": cert.VerifyHostname("gw1.example.org"),

		"the cluster's names or addresses have changed":      x509.CertificateInvalidError{Cert: cert, Reason: x509.CANotAuthorizedForThisName},
		"`gatemesh status --verbose` [at the gateway] shows": x509.UnknownAuthorityError{},
	} {
		err := new(Client).explainRemote(&tls.CertificateVerificationError{Err: cause})
		e, ok := errors.AsType[*fault.Error](err)
		if !ok {
			t.Fatalf("explainRemote(%v) = %#v, want a *fault.Error", cause, err)
		}
		if !strings.HasPrefix(e.Hint, want) {
			t.Errorf("explainRemote(%v) has the hint %q, want %q at its beginning", cause, e.Hint, want)
		}
		if want := "gatemesh cluster certificate"; !strings.Contains(e.Hint, want) {
			t.Errorf("explainRemote(%v) has the hint %q, want %q in it", cause, e.Hint, want)
		}
	}
}
