package request

import (
	"errors"
	"fmt"
	"net/http/httptest"
	"net/netip"
	"testing"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api/rpc"
)

func TestStoreErrorCodes(t *testing.T) {
	for cause, want := range map[error]int{
		&cluster.ExistsError{Field: "name"}:                                          409,
		&cluster.ExistsError{Field: "user"}:                                          409,
		&cluster.ExistsError{Field: cluster.KindNetwork}:                             409,
		&cluster.AmbiguousError{}:                                                    409,
		model.CheckDeviceName("-"):                                                   400,
		&model.PoolError{}:                                                           400,
		&model.DetailError{Err: errors.New("bad")}:                                   400,
		cluster.CheckNetwork(model.Network{Name: "n", Prefixes: []netip.Prefix{{}}}): 400,
		&cluster.AddressError{}:                                                      400,
		&cluster.BranchError{}:                                                       400,
		cluster.ErrBlocked:                                                           400,
		cluster.ErrTooLarge:                                                          400,
		model.ErrNotFound:                                                            404,
		cluster.ErrPoolFull:                                                          503,
		errors.New("broken"):                                                         500,
	} {
		w := httptest.NewRecorder()
		rpc.Refuse(w, DeviceError("laptop", fmt.Errorf("write: %w", cause)))
		if w.Code != want {
			t.Errorf("%T %[1]v: status %d, want %d", cause, w.Code, want)
		}
	}
}
