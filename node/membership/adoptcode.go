package membership

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// AdoptionCode lets a member of another cluster adopt this gateway. `gatemesh adoption-code` shows it. It has 100 random
// bits and cannot be chosen.
type AdoptionCode string // adoptionCodeLen base32 characters

// ErrAdoptionCode is returned for a text that is not an adoption code.
var ErrAdoptionCode = errors.New("not an adoption code")

const (
	adoptionCodePrefix = "gmc1-"
	adoptionCodeLen    = 20 // characters of 5 bits each
	adoptionCodeSumLen = 4

	maxAdoptionCodeText = 256 // bytes
)

// NewAdoptionCode returns a random code.
func NewAdoptionCode() AdoptionCode {
	var b [(adoptionCodeLen*5 + 7) / 8]byte
	rand.Read(b[:])
	return AdoptionCode(textEncoding.EncodeToString(b[:])[:adoptionCodeLen])
}

// String returns the text form of the code: gmc1-, then six groups of four characters. The last group is a checksum.
func (c AdoptionCode) String() string {
	text := string(c) + c.checksum()
	var groups []string
	for ; text != ""; text = text[4:] {
		groups = append(groups, text[:4])
	}
	return adoptionCodePrefix + strings.Join(groups, "-")
}

// ParseAdoptionCode reads what [AdoptionCode.String] returned, in any case, with white space around it, and with or
// without the dashes between the groups.
func ParseAdoptionCode(s string) (AdoptionCode, error) {
	if len(s) > maxAdoptionCodeText {
		return "", ErrAdoptionCode
	}
	text, ok := strings.CutPrefix(strings.ToLower(strings.TrimSpace(s)), adoptionCodePrefix)
	text = strings.NewReplacer("-", "", " ", "").Replace(text)
	if _, err := textEncoding.DecodeString(text); !ok || err != nil || len(text) != adoptionCodeLen+adoptionCodeSumLen {
		return "", ErrAdoptionCode
	}
	if c := AdoptionCode(text[:adoptionCodeLen]); text[adoptionCodeLen:] == c.checksum() {
		return c, nil
	}
	return "", ErrAdoptionCode
}

// checksum detects typing errors. It is not a security measure.
func (c AdoptionCode) checksum() string {
	h := sha256.Sum256([]byte("gatemesh adoption code sum 1" + string(c)))
	return textEncoding.EncodeToString(h[:])[:adoptionCodeSumLen]
}

// secret returns the secret that both sides of an adoption prove.
func (c AdoptionCode) secret() [32]byte {
	return sha256.Sum256([]byte("gatemesh adoption code 1" + string(c)))
}

// readAdoptionCode returns the code of a data directory; "" if it has none.
func readAdoptionCode(dir string) (AdoptionCode, error) {
	b, err := os.ReadFile(filepath.Join(dir, datadir.AdoptionFile))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("read adoption code: %w", err)
	}
	c, err := ParseAdoptionCode(string(b))
	if err != nil {
		return "", api.Errorf(api.Unavailable, "`gatemesh adoption-code --renew` makes a new one", "%s does not hold an adoption code",
			filepath.Join(dir, datadir.AdoptionFile))
	}
	return c, nil
}

// renewAdoptionCode writes a new code to a data directory.
func renewAdoptionCode(dir string) (AdoptionCode, error) {
	c := NewAdoptionCode()
	if err := datadir.WriteFile(filepath.Join(dir, datadir.AdoptionFile), []byte(c.String()+"\n")); err != nil {
		return "", fmt.Errorf("save adoption code: %w", err)
	}
	return c, nil
}
