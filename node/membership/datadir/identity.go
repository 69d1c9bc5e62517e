package datadir

import (
	"crypto/ecdh"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// Names in a data directory.
const (
	IdentityFile = "node.key"      // the gateway's Ed25519 seed, in hex
	StoreDir     = "store"         // replicated data
	HistoryDir   = "history"       // events and traffic
	FlagsFile    = "flags.json"    // flags of the last start that succeeded
	AdoptionFile = "adoption-code" // code with which another cluster may adopt the gateway
)

// Identity reads the gateway's key from a data directory, or creates it at the first start. Both may fail with an
// [fs.PathError].
func Identity(dir string) (ed25519.PrivateKey, error) {
	path := filepath.Join(dir, IdentityFile)
	b, ok, err := readSmall(path)
	if err != nil {
		return nil, fmt.Errorf("read identity: %w", err)
	}
	if !ok {
		seed, key := NewSeed()
		err := place(path, content([]byte(seed+"\n")), os.Link)
		if errors.Is(err, fs.ErrExist) {
			return Identity(dir) // another process was faster
		}
		if err != nil {
			return nil, fmt.Errorf("write identity: %w", err)
		}
		return key, nil
	}
	seed, err := parseSeed(string(b))
	if err != nil {
		return nil, fmt.Errorf("read identity: %s does not hold a key", path)
	}
	return ed25519.NewKeyFromSeed(seed), nil
}

// NewSeed generates a gateway identity key. It also returns the key's seed in hex, for [Reset].
func NewSeed() (string, ed25519.PrivateKey) {
	seed := make([]byte, ed25519.SeedSize)
	rand.Read(seed)
	return hex.EncodeToString(seed), ed25519.NewKeyFromSeed(seed)
}

func parseSeed(text string) ([]byte, error) {
	seed, err := hex.DecodeString(strings.TrimSpace(text))
	if err != nil || len(seed) != ed25519.SeedSize {
		return nil, errors.New("not a key")
	}
	return seed, nil
}

// GatewayKey derives the gateway's own WireGuard key from its identity (RFC 5869). Device configuration files hold the public
// key, so the derivation must never change.
func GatewayKey(identity ed25519.PrivateKey) (private, public [32]byte) {
	secret, err := hkdf.Key(sha256.New, identity.Seed(), nil, "gatemesh gateway key v1", len(private))
	if err != nil {
		panic(err) // the length is right
	}
	k, err := ecdh.X25519().NewPrivateKey(secret)
	if err != nil {
		panic(err) // any 32 bytes are a valid key
	}
	return [32]byte(secret), [32]byte(k.PublicKey().Bytes())
}
