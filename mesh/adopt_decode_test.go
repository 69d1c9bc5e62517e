package mesh

import "testing"

// Frames that arrive before the other side has proven anything, in an adoption and a login.
func FuzzAdoptFrames(f *testing.F) {
	f.Add(body(encode(kindProof, proofBody{make([]byte, 32), []byte("about")})))
	f.Add(body(encode(kindOffer, offerBody{[]byte("offer")})))
	f.Add(body(encode(kindLogin, loginBody{1, 1, "n", "v", "anna", "hunter2", "123456"})))
	f.Add(body(encode(kindGrant, grantBody{[]byte("grant")})))
	f.Add([]byte{0xa1, 0x01, 0x5b, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, b []byte) {
		if p, err := parseProofBody(b); err == nil {
			wantLength(t, "proofBody.Proof", p.Proof, 32)
			wantMaxLength(t, "proofBody.About", p.About, maxAdoptBody)
		}
		if o, err := parseOfferBody(b); err == nil {
			wantMaxLength(t, "offerBody.Data", o.Data, maxAdoptBody)
		}
		if l, err := parseLoginBody(b); err == nil {
			wantMaxLength(t, "loginBody.User", l.User, maxUser)
			wantMaxLength(t, "loginBody.Password", l.Password, maxPassword)
			wantMaxLength(t, "loginBody.Name", l.Name, maxNameLen)
			wantMaxLength(t, "loginBody.Version", l.Version, maxNameLen)
			if again, err := parseLoginBody(body(encode(kindLogin, l))); err != nil || again != l {
				t.Fatalf("parseLoginBody(encode()) = %+v, %v, want %+v", again, err, l)
			}
		}
		if g, err := parseGrantBody(b); err == nil {
			wantMaxLength(t, "grantBody.Data", g.Data, maxGrant)
		}
	})
}
