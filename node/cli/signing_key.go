package cli

import (
	"crypto/ed25519"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/epoch"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// An offline signing key never leaves the machine on which the command runs. The gateway drafts the proposal of the
// next epoch, and the command signs that proposal.

// signingKeyPrefix begins a file with a signing key. The Ed25519 seed follows in hex.
const signingKeyPrefix = "gmo1-"

var (
	signingKey     = secret{what: "signing key", flag: "signing-key", optional: true}
	signingKeyFlag = signingKey.newFlag("the cluster's signing key or its spare, if the key is offline")
)

var errWriteSigningKey = errors.New("cannot write the signing key")

// readSigningKey returns the key that --signing-key names, or nil without that flag.
func readSigningKey(c *cli.Context) (ed25519.PrivateKey, error) {
	line, err := signingKey.read(c)
	if err != nil || line == "" {
		return nil, err
	}
	text, ok := strings.CutPrefix(strings.TrimSpace(line), signingKeyPrefix)
	seed, malformed := hex.DecodeString(text)
	if !ok || malformed != nil || len(seed) != ed25519.SeedSize {
		return nil, fault.Hintf("name a file that `gatemesh key rotate signing` has written", "%s holds no signing key",
			c.String(signingKey.flag))
	}
	return ed25519.NewKeyFromSeed(seed), nil
}

func publicText(key ed25519.PrivateKey) string {
	return hex.EncodeToString(key.Public().(ed25519.PublicKey))
}

// signChange returns the signature of a change by the key that --signing-key names, and the nonce of the draft. Without
// that flag both are empty. It fails if the gateway would refuse the change for its key, and if the gateway's draft
// does more than the change asks for. Only the gateway knows the members and their names, so signChange prints the IDs
// in the draft. The caller asks for confirmation afterwards.
func signChange(c *cli.Context, change api.EpochChange) (signatures []string, nonce string, err error) {
	key, err := readSigningKey(c)
	if err != nil || (key == nil && len(change.OfflineKeys) == 0) {
		return nil, "", err
	}
	var draft api.EpochDraft
	err = ask(c, func(s *rpc.Client) (err error) {
		draft, err = api.DraftEpoch.Call(c.Context, s, "", change)
		return err
	})
	switch offline := len(draft.OfflineKeys) > 0; {
	case err != nil, key == nil && !offline:
		return nil, "", err
	case key == nil:
		return nil, "", fault.Hintf("add --signing-key file:PATH",
			"the cluster's signing key is offline, and this change needs it")
	case !offline:
		return nil, "", fault.Hintf("omit --signing-key", "the gateways hold this cluster's signing key")
	case !slices.Contains(draft.OfflineKeys, publicText(key)):
		return nil, "", fault.Hintf("use a key that `gatemesh key status` lists",
			"%s is not a signing key of this cluster", c.String(signingKey.flag))
	}
	proposal, err := checkDraft(draft, change)
	if err != nil {
		return nil, "", fault.Hintf("run the command at another gateway, and consider evicting this one",
			"nothing was signed: %w", err)
	}
	fmt.Fprint(c.App.ErrWriter, draftText(proposal))
	signature := proposal.Sign(key)
	return []string{hex.EncodeToString(signature[:])}, draft.Nonce, nil
}

// checkDraft returns the proposal of a draft if it matches the change. Above all, a gateway must not slip in a signing
// key.
func checkDraft(draft api.EpochDraft, change api.EpochChange) (epoch.Proposal, error) {
	b, _ := hex.DecodeString(draft.Proposal) // DecodeProposal refuses what is cut short
	proposal, err := epoch.DecodeProposal(b)
	if err != nil {
		return proposal, err
	}
	var signers []string
	for _, k := range proposal.Signers {
		signers = append(signers, hex.EncodeToString(k[:]))
	}
	evicts := change.Evict != ""
	if !slices.Equal(signers, change.OfflineKeys) || proposal.Offline != (len(signers) > 0) ||
		len(proposal.Evicts) > 1 ||
		(len(proposal.Evicts) == 1) != evicts || proposal.Renews() != (evicts || change.Keys == api.KeyAll) ||
		(change.Keys == api.KeySigning && proposal.WireGuard != epoch.Key{}) {
		return proposal, errors.New("the gateway's draft is not the change that you asked for")
	}
	if id, err := gateway.ParseID(change.Evict); err == nil && proposal.Evicts[0] != id {
		return proposal, fmt.Errorf("the gateway's draft evicts %s", proposal.Evicts[0])
	}
	return proposal, nil
}

// draftText lists the gateways that a renewal evicts and keeps. It returns "" for another epoch.
func draftText(proposal epoch.Proposal) string {
	if !proposal.Renews() {
		return ""
	}
	var b strings.Builder
	b.WriteString("You sign this; `gatemesh gateway list -v` [at another gateway] shows whose IDs these are:\n")
	for _, id := range proposal.Evicts {
		fmt.Fprintf(&b, "  evict  %s\n", id)
	}
	for _, id := range proposal.Members {
		fmt.Fprintf(&b, "  keep   %s\n", id)
	}
	return b.String()
}

// makeOfflineKeys completes a replacement of the signing key. It writes the new keys before the cluster hears of them,
// so that the cluster never depends on a key that does not exist.
func makeOfflineKeys(c *cli.Context, r *api.Rotation) (err error) {
	paths := []string{c.Path("out"), c.Path("spare")}
	if slices.Contains(paths, "") || paths[0] == paths[1] {
		return usagef("name two new files with --out and --spare")
	}
	var keys []ed25519.PrivateKey
	for range paths {
		_, key, _ := ed25519.GenerateKey(rand.Reader) // never fails, crypto/rand
		keys = append(keys, key)
		r.OfflineKeys = append(r.OfflineKeys, publicText(key))
	}
	change := api.EpochChange{Keys: api.KeySigning, Since: r.Since, OfflineKeys: r.OfflineKeys, Skip: r.Skip}
	if r.Signatures, r.Nonce, err = signChange(c, change); err != nil {
		return err
	}
	for i, path := range paths {
		if err := atomicfile.Create(path, fmt.Appendf(nil, "%s%x\n", signingKeyPrefix, keys[i].Seed())); err != nil {
			if i > 0 {
				_ = os.Remove(paths[0]) // a key that the cluster does not know is harmless
			}
			hint := "name a file in a directory that you can write to, on your own machine; see docs/recovery.md#take-the-signing-key-offline"
			if errors.Is(err, fs.ErrExist) {
				hint = "name a file that does not exist yet"
			}
			return fault.Hintf(hint, "%w to %s: %w", errWriteSigningKey, path, err)
		}
	}
	return nil
}

// signingText describes who holds the signing key.
func signingText(s api.SigningKey) string {
	if len(s.OfflineKeys) == 0 {
		return "held by the gateways"
	}
	var short []string
	for _, k := range s.OfflineKeys {
		short = append(short, fmt.Sprintf("%.12s", k))
	}
	return "offline: " + strings.Join(short, ", ")
}
