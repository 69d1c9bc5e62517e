//go:build unix && !linux && !darwin && !freebsd

package node

import "errors"

func peerCredentials(int) (uid uint32, pid int, err error) { return 0, 0, errors.ErrUnsupported }
