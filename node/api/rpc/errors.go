package rpc

import (
	"errors"
	"net/http"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

var statusOf = map[fault.Code]int{
	fault.Invalid:           http.StatusBadRequest,
	fault.NotFound:          http.StatusNotFound,
	fault.Ambiguous:         http.StatusConflict,
	fault.Exists:            http.StatusConflict,
	fault.Stale:             http.StatusConflict,
	fault.NeedsConfirmation: http.StatusConflict,
	fault.Unauthenticated:   http.StatusUnauthorized,
	fault.NeedsCode:         http.StatusUnauthorized,
	fault.Forbidden:         http.StatusForbidden,
	fault.TooMany:           http.StatusTooManyRequests,
	fault.Unavailable:       http.StatusServiceUnavailable,
	fault.Internal:          http.StatusInternalServerError,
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
	response := api.ErrorResponse{
		Title:  http.StatusText(status),
		Status: status,
		Detail: e.Message,
		Code:   e.Code,
		Hint:   e.Hint,
		Fields: e.Fields,
	}
	_ = writeResponse(w, response) // fails only if the client has disconnected
}

// asError returns the first Error that err is or wraps, if that Error has a code. Any other error is Internal.
func asError(err error) *fault.Error {
	if e, ok := errors.AsType[*fault.Error](err); ok && e.Code != "" {
		return e
	}
	e := fault.From(err)
	e.Code = fault.Internal
	return e
}
