package vpn

// ordered is an item of a priorityQueue. It stores its own position, so that it can be moved or removed without a search.
type ordered[T any] interface {
	before(T) bool
	position() *int
}

// priorityQueue is a binary min-heap, ordered by the items' before method. The zero value is empty.
type priorityQueue[T ordered[T]] []T

func (q *priorityQueue[T]) push(x T) {
	*q = append(*q, x)
	q.up(len(*q)-1, x)
}

// pop removes the first item and returns it. The queue must not be empty.
func (q *priorityQueue[T]) pop() T {
	first := (*q)[0]
	q.remove(first)
	return first
}

// fix restores the order after x has changed.
func (q *priorityQueue[T]) fix(x T) {
	i := *x.position()
	if q.up(i, x) == i {
		q.down(i, x)
	}
}

func (q *priorityQueue[T]) remove(x T) {
	i, n := *x.position(), len(*q)-1
	last := (*q)[n]
	var none T
	(*q)[n] = none
	*q = (*q)[:n]
	if i < n {
		*last.position() = i
		(*q)[i] = last
		q.fix(last)
	}
}

// up moves x from position i towards the root and returns its final position.
func (q *priorityQueue[T]) up(i int, x T) int {
	items := *q
	for i > 0 {
		parent := (i - 1) / 2
		if !x.before(items[parent]) {
			break
		}
		items[i] = items[parent]
		*items[i].position() = i
		i = parent
	}
	items[i] = x
	*x.position() = i
	return i
}

func (q *priorityQueue[T]) down(i int, x T) {
	items := *q
	for {
		child := 2*i + 1
		if child >= len(items) {
			break
		}
		if child+1 < len(items) && items[child+1].before(items[child]) {
			child++
		}
		if !items[child].before(x) {
			break
		}
		items[i] = items[child]
		*items[i].position() = i
		i = child
	}
	items[i] = x
	*x.position() = i
}
