package rpc

import (
	"encoding/json"
	"errors"
	"net/http"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

var statusOf = map[fault.Code]int{
	fault.Invalid:         http.StatusBadRequest,
	fault.NotFound:        http.StatusNotFound,
	fault.Ambiguous:       http.StatusConflict,
	fault.Exists:          http.StatusConflict,
	fault.Stale:           http.StatusConflict,
	fault.Unauthenticated: http.StatusUnauthorized,
	fault.NeedsCode:       http.StatusUnauthorized,
	fault.Forbidden:       http.StatusForbidden,
	fault.TooMany:         http.StatusTooManyRequests,
	fault.Unavailable:     http.StatusServiceUnavailable,
	fault.Internal:        http.StatusInternalServerError,
}

// Refuse sends an error as an [api.ErrorResponse].
func Refuse(w http.ResponseWriter, err error) {
	e := *asError(err)
	e.Message = api.HideSecrets(e.Message)
	status := statusOf[e.Code]
	if status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(api.ErrorResponse{Title: http.StatusText(status), Status: status, Detail: e.Message, Code: e.Code, Hint: e.Hint, Fields: e.Fields}) // fails only if the client has disconnected
}

// asError converts err to an Error with a Code. An error with a Hint method is temporary, and becomes Unavailable.
func asError(err error) *fault.Error {
	var e *fault.Error
	if errors.As(err, &e) && e.Code != "" {
		return e
	}
	var passing interface {
		error
		Hint() string
	}
	if errors.As(err, &passing) {
		return fault.Errorf(fault.Unavailable, passing.Hint(), "%v", err)
	}
	out := &fault.Error{Code: fault.Internal, Message: err.Error()}
	if e != nil {
		out.Hint = e.Hint
	}
	return out
}
