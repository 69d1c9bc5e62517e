package control

import (
	"context"
	"crypto/sha256"
	"errors"
	"slices"

	"gatemesh/internal/epoch"
)

// The chain of epochs is the same for all devices, and may take megabytes. So a Config or Keys only identifies the gateway's chain, and
// the client gets the bytes that it lacks. A new epoch appends to the encoding of a chain. If the client's chain is no prefix of the
// gateway's, as after concurrent epochs, the client gets the whole chain. Either way the caller sees the gateway's whole chain or an
// error, and must verify that chain.

// ChainID identifies an encoded chain. The zero ChainID is that of the empty chain.
type ChainID struct {
	_    struct{} `cbor:",toarray"`
	Size uint32   // in bytes
	Sum  [32]byte // SHA-256
}

// ChainIDOf returns the ID of an encoded chain.
func ChainIDOf(chain []byte) ChainID {
	if len(chain) == 0 {
		return ChainID{}
	}
	return ChainID{Size: uint32(len(chain)), Sum: sha256.Sum256(chain)}
}

var errOtherChain = errors.New("the gateway's epochs do not match their checksum")

// suffix returns the end of a chain with this ID that a client with another chain lacks.
func (id ChainID) suffix(chain []byte, theirs ChainID) []byte {
	if theirs == id {
		return nil
	}
	if theirs.Size < uint32(len(chain)) && ChainIDOf(chain[:theirs.Size]) == theirs {
		return chain[theirs.Size:]
	}
	return chain
}

// complete returns the chain with this ID, given its end and a chain that begins like it. The result may alias have.
func (id ChainID) complete(have, suffix []byte) ([]byte, error) {
	start := int64(id.Size) - int64(len(suffix))
	if id.Size > epoch.MaxSize || start < 0 || start > int64(len(have)) {
		return nil, errOtherChain
	}
	chain := append(slices.Clip(have[:start]), suffix...)
	if ChainIDOf(chain) != id {
		return nil, errOtherChain
	}
	return chain, nil
}

// chainPage is the number of bytes of a chain after which a fetch keeps its progress.
const chainPage = 64 * chunkSize

// fetchChain returns the gateway's chain. It continues where an interrupted call has stopped, if the chain is still the same.
func (c *Client) fetchChain(ctx context.Context, config Config, have []byte) ([]byte, error) {
	id := config.Chain
	chain := have[:min(len(have), int(id.Size))]
	if last := c.interrupted.Swap(nil); last != nil && last.id == id {
		chain = last.prefix
	}
	for whole := len(chain) == 0; ; chain, whole = nil, true {
		for chain = slices.Clip(chain); len(chain) < int(id.Size); {
			page := make([]byte, min(chainPage, int(id.Size)-len(chain)))
			if err := c.fetchRange(ctx, config.Version, chainPosition+len(chain), page); err != nil {
				c.interrupted.Store(&partialChain{id, chain})
				return nil, err
			}
			chain = append(chain, page...)
		}
		if ChainIDOf(chain) == id {
			return chain, nil
		}
		if whole {
			return nil, errOtherChain
		}
	}
}

// partialChain is the beginning of a chain, unverified.
type partialChain struct {
	id     ChainID
	prefix []byte
}
