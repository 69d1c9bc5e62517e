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
		if e, ok := errors.AsType[*fault.Error](err); !ok || !strings.HasPrefix(e.Hint, want) || !strings.Contains(e.Hint, "gatemesh cluster certificate") {
			t.Errorf("%v: got %+v, want a hint that begins with %q", cause, e, want)
		}
	}
}
