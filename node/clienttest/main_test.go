package clienttest

import (
	"testing"

	"gatemesh/node/nodetest"
)

func TestMain(m *testing.M) { nodetest.Main(m) }
