package mesh

import "fmt"

// protoMin and protoMax are the oldest and newest protocol versions that this program supports. Version 1 was never released.
const protoMin = 2

// Protocol returns the range of protocol versions that this program supports.
func Protocol() (oldest, newest uint) { return protoMin, protoMax }

// commonVersion returns the newest version that this program shares with a peer that supports oldest to newest.
func commonVersion(oldest, newest uint) (version uint, ok bool) {
	return min(newest, protoMax), oldest <= protoMax && newest >= protoMin
}

// versionMismatch explains to a peer why there is no common version.
func versionMismatch(oldest, newest uint) string {
	what := "new"
	if newest < protoMin {
		what = "old"
	}
	return fmt.Sprintf("your version is too %s: you support protocol version %s, the other side %s",
		what, versionRange(oldest, newest), versionRange(protoMin, protoMax))
}

func versionRange(oldest, newest uint) string {
	if oldest == newest {
		return fmt.Sprint(oldest)
	}
	return fmt.Sprintf("%d to %d", oldest, newest)
}
