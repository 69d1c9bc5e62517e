package kernel

// HostRoutes reads the routes and links of the host, and needs no privileges. It knows no route on other systems than
// Linux.
type HostRoutes struct{}

// Route is the way on which the host sends packets to a prefix. The zero value means that there is none.
type Route struct {
	Interface string
	Default   bool // it is a default route
}
