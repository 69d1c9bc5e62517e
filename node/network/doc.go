// Package network tells the engine where packets go, and which may pass.
package network
