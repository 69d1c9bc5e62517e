package control

import (
	"context"
	"crypto/sha256"
	"errors"
	"net/http"
	"slices"

	"gatemesh/internal/epoch"
)

// The chain of epochs is the same for all devices, and may take megabytes. So a Config or Keys only identifies the
// gateway's chain, and the client gets the bytes that it lacks. A new epoch appends to the encoding of a chain. If the
// client's chain is no prefix of the gateway's, as after concurrent epochs, the client gets the whole chain. Either way
// the caller sees the gateway's whole chain or an error, and must verify that chain.
//
// At the device port, the bytes follow the CBOR of the answer. So all connections send from the same copy of the chain,
// and a client can continue after an answer that was cut short.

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

// IncompleteChainError says that an answer of a device port has ended within the chain.
type IncompleteChainError struct {
	// Prefix is the beginning of the gateway's chain, unverified. A request that names it as the client's chain gets
	// the rest.
	Prefix []byte
}

func (*IncompleteChainError) Error() string {
	return "the download of the cluster's epochs was interrupted; the next attempt continues it"
}

// portAnswer is the body of an answer of the device port.
type portAnswer struct {
	message []byte // CBOR
	suffix  []byte // the end of the chain; shared between answers
}

func (a portAnswer) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/octet-stream")
	_, _ = w.Write(a.message) // fails only if the client has disconnected
	_, _ = w.Write(a.suffix)
}

// sharedWith returns the number of bytes of a chain with this ID that a client with another chain need not get.
func (id ChainID) sharedWith(chain []byte, theirs ChainID) uint32 {
	if theirs == id {
		return uint32(len(chain))
	}
	if theirs.Size < uint32(len(chain)) && ChainIDOf(chain[:theirs.Size]) == theirs {
		return theirs.Size
	}
	return 0
}

// complete returns the chain with this ID, given a chain with the same first bytes, their number, and the bytes that
// follow. The result may alias have. The error is an *IncompleteChainError if bytes are missing.
func (id ChainID) complete(have []byte, shared uint32, suffix []byte) ([]byte, error) {
	if id.Size > epoch.MaxSize || int64(shared) > int64(len(have)) {
		return nil, errOtherChain
	}
	chain := append(slices.Clip(have[:shared]), suffix...)
	if len(chain) < int(id.Size) {
		return nil, &IncompleteChainError{chain}
	}
	if ChainIDOf(chain) != id {
		return nil, errOtherChain
	}
	return chain, nil
}

// chainPage is the number of bytes of a chain after which a fetch keeps its progress.
const chainPage = 64 * chunkSize

// fetchChain returns the gateway's chain. It continues where an interrupted call has stopped, if the chain is still the
// same.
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
