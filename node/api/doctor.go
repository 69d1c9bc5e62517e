package api

// Doctor runs all checks. It takes a few seconds.
var Doctor = op[None, []Check]("GET /v1/doctor", viewers, "Run all checks")

// Results of a check.
const (
	OK   = "ok"
	Warn = "warn" // works, but not fully or not for long
	Fail = "fail"
)

// Check is the result of one check.
type Check struct {
	Name   string `json:"name"`
	Result string `json:"result"` // OK, Warn or Fail
	Text   string `json:"text"`   // one line
	Hint   string `json:"hint"`   // what to do; "" for nothing
}

// PrivateEndpointCheck returns the Check for Status.PrivateEndpoint. It is a warning only in a container, where a private
// endpoint is probably wrong.
func PrivateEndpointCheck(endpoint string, container bool) Check {
	c := Check{
		Name: "endpoint", Result: OK,
		Text: "the endpoint " + endpoint + " is a private address; devices outside that network need `gatemesh up --public HOST:PORT`",
	}
	if container {
		c.Result, c.Text = Warn, "the endpoint "+endpoint+" is a private address, and the gateway runs in a container"
		c.Hint = "set GATEMESH_PUBLIC to the HOST:PORT at which devices reach the published UDP port"
	}
	return c
}

// AddressCheck is the name of the Check that warns while a gateway has no good address to advertise.
const AddressCheck = "address"

// DevicePortCheck is the name of the check of the TCP port for devices.
const DevicePortCheck = "tcp"
