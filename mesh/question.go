package mesh

import (
	"errors"
	"fmt"
	"time"

	"gatemesh/internal/gateway"
)

// The receiver of a hello may have to learn more from the sender before it can decide about the sender. It then asks
// questions, and the sender answers them while it waits for the decision:
//
//	hello    ───────────────►
//	         ◄───── question
//	answer   ───────────────►      any number of times
//	         ◄───── hello, open or refusal
//
// Only a gateway that has sent its hello answers. So a stranger that dials this gateway gets no answer.

// MaxHelloAnswer limits a result of Config.AnswerHello, in bytes.
const MaxHelloAnswer = 64 << 10

// questionTime limits the time in which the questions of one connection are asked.
const questionTime = 30 * time.Second

var errTooManyQuestions = errors.New("the questions about the hello take too long")

// Ask sends a question of at most MaxHelloData bytes to the sender of a hello, and returns the result of its
// Config.AnswerHello.
type Ask func(question []byte) (answer []byte, err error)

// question is the body of kindQuestion and kindReply.
type question struct {
	Data []byte `cbor:"1,keyasint,omitempty"`
}

func parseQuestion(body []byte, limit int) ([]byte, error) {
	var q question
	if err := decode(body, &q); err != nil {
		return nil, err
	}
	if len(q.Data) > limit {
		return nil, fmt.Errorf("%w: question or answer out of bounds", errFrame)
	}
	return q.Data, nil
}

// takeHelloData passes the hello data of the other side to Config.OnHelloData. It closes the connection if a question
// fails.
func (m *Mesh) takeHelloData(w *wire, data []byte) {
	if m.cfg.OnHelloData == nil || len(data) == 0 {
		return
	}
	began := time.Now()
	m.cfg.OnHelloData(gateway.IDOf(w.key), data, func(q []byte) (answer []byte, err error) {
		err = errTooManyQuestions
		if time.Since(began) < questionTime {
			answer, err = w.ask(q)
		}
		if err != nil {
			w.close()
		}
		return answer, err
	})
}

// allow renews the bytes that an unauthenticated connection may read. Only questionTime limits the number of questions.
func (w *wire) allow(n int64) {
	if s, ok := w.raw.(*unauthenticatedConn); ok {
		s.limit(n)
	}
}

func (w *wire) ask(q []byte) ([]byte, error) {
	w.allow(helloBytes + MaxHelloAnswer)
	if err := w.write(handshakeTimeout, encode(kindQuestion, question{q})); err != nil {
		return nil, fmt.Errorf("send question: %w", err)
	}
	k, body, err := w.read(MaxHelloAnswer+1<<10, handshakeTimeout)
	if err != nil {
		return nil, fmt.Errorf("read answer: %w", err)
	}
	if k != kindReply {
		return nil, fmt.Errorf("%w: kind %d instead of an answer", errFrame, k)
	}
	return parseQuestion(body, MaxHelloAnswer)
}

// readDecision answers the questions about this gateway's hello, and returns the first other frame. It also returns the
// time until the first frame of any kind.
func (m *Mesh) readDecision(w *wire, sent time.Time) (k kind, body []byte, rtt time.Duration, err error) {
	k, body, err = w.read(helloLimit, handshakeTimeout)
	rtt = time.Since(sent)
	for err == nil && k == kindQuestion && m.cfg.AnswerHello != nil {
		if time.Since(sent) > questionTime {
			return 0, nil, 0, errTooManyQuestions
		}
		if body, err = parseQuestion(body, MaxHelloData); err != nil {
			return 0, nil, 0, err
		}
		if err := w.write(handshakeTimeout, encode(kindReply, question{m.cfg.AnswerHello(body)})); err != nil {
			return 0, nil, 0, fmt.Errorf("send answer: %w", err)
		}
		w.allow(helloBytes)
		k, body, err = w.read(helloLimit, handshakeTimeout)
	}
	return k, body, rtt, err
}
