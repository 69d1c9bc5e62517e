/*
 * The hand-over of one session key between gateways, as a model for spin. failover.md explains it; .ci/model checks it.
 *
 * Property: no counter is used twice under the key.
 *
 * Any gateway may take any step at any time. So the property depends neither on the fence, nor on the session table, nor
 * on a clock. Exports are delayed, reordered and lost. Each step names the code in package vpn that it stands for.
 *
 * Assumptions, and the switches that drop them:
 *   DUPLICATE       an export arrives at most once
 *   ROLLBACK        memory never goes back
 * A design that the code does not have:
 *   KEEP_RECORDS    the record of a key never expires
 * Mistakes:
 *   OWN_SUBRANGE    the first export gives away the subrange in which the exporter sends
 *   SAME_SUBRANGE   exports are not counted
 *   NO_LIMIT        a gateway sends beyond its first subrange
 *   NO_OVERLAP      an import is not compared with the record
 *   NO_INCARNATION  an import is not compared with the incarnation
 * A check of the model itself:
 *   SHALLOW         also asserts, wrongly, that no gateway ever sends in a range of the greatest depth
 */

#define GATEWAYS  3
#define SUBRANGES 3 /* of a range; the code has 32 */
#define MAX_DEPTH 3 /* maxRangeDepth is 4 */
#define IN_FLIGHT 2 /* exports at a time */
#define EXPORTS   5 /* in a whole history */
#define COUNTERS  81 /* SUBRANGES to the power of MAX_DEPTH + 1 */

/* CounterRange.size and CounterRange.End */
#define SIZE(depth) (depth == 0 -> 81 : (depth == 1 -> 27 : (depth == 2 -> 9 : (depth == 3 -> 3 : 1))))
#define END(r)      (r.first + SIZE(r.depth) / SUBRANGES)

#ifndef DUPLICATE
#define DUPLICATE 0
#endif
#ifndef ROLLBACK
#define ROLLBACK 0
#endif
#ifndef KEEP_RECORDS
#define KEEP_RECORDS 0
#endif
#ifndef OWN_SUBRANGE
#define OWN_SUBRANGE 0
#endif
#ifndef SAME_SUBRANGE
#define SAME_SUBRANGE 0
#endif
#ifndef NO_LIMIT
#define NO_LIMIT 0
#endif
#ifndef NO_OVERLAP
#define NO_OVERLAP 0
#endif
#ifndef NO_INCARNATION
#define NO_INCARNATION 0
#endif
#ifndef SHALLOW
#define SHALLOW 0
#endif

/* CounterRange. An exported range has a depth above 0, so the zero value also stands for none. */
typedef Range { byte first; byte depth }

typedef Gateway {
	bool hasKeypair;
	Range counters; /* sealer.counters */
	byte given;     /* sealer.subrangesGiven */
	Range copy;     /* the importedSession */
	byte limit      /* keyRecord.limit; 0: no record */
}

typedef Export {
	Range counters;
	byte to;
	bool stale /* the receiver has had a new incarnation since */
}

Gateway gateway[GATEWAYS];
Export flight[IN_FLIGHT];
byte exports;
byte used[COUNTERS / 8 + 1]; /* one bit for each counter */
hidden byte i;

#define self gateway[g]

#define assign(r, f, d) r.first = f; r.depth = d

/* sealer.seal, as often as it allows, and importedSessions.trackKeypair. Sending less can only use fewer counters. */
inline send(g) {
	self.hasKeypair = true;
	self.given = 0;
	i = self.counters.first;
	do
	:: i < END(self.counters) + NO_LIMIT * SIZE(self.counters.depth) / SUBRANGES ->
		assert((used[i / 8] >> (i % 8) & 1) == 0);
		used[i / 8] = used[i / 8] | 1 << (i % 8);
		i++
	:: else -> break
	od;
	self.limit = (self.limit > END(self.counters) -> self.limit : END(self.counters));
	assert(!SHALLOW || self.counters.depth < MAX_DEPTH)
}

inline eraseKeypair(g) {
	self.hasKeypair = false;
	self.given = 0;
	assign(self.counters, 0, 0)
}

inline lose(m) {
	assign(flight[m].counters, 0, 0);
	flight[m].to = 0;
	flight[m].stale = false
}

/* Engine.renewIncarnation. The copy is dropped with it. */
inline renewIncarnation(g) {
	assign(self.copy, 0, 0);
	for (i : 0 .. IN_FLIGHT - 1) {
		flight[i].stale = flight[i].stale || (flight[i].counters.depth > 0 && flight[i].to == g)
	}
}

/* Engine.Export, sealer.exportKey and CounterRange.Subrange. A final export only makes the gateway send less. */
inline export(g, successor, m) {
	d_step {
		self.hasKeypair && self.counters.depth < MAX_DEPTH && self.given < SUBRANGES - 1 &&
			flight[m].counters.depth == 0 && exports < EXPORTS ->
		exports++;
		flight[m].to = successor;
		assign(flight[m].counters,
			self.counters.first + (self.given + 1 - OWN_SUBRANGE) * SIZE(self.counters.depth) / SUBRANGES,
			self.counters.depth + 1);
		self.given = self.given + 1 - SAME_SUBRANGE
	}
}

/* Engine.Import and importedSessions.put. Their other reasons for a refusal have the effect of a loss. */
inline import(g, m) {
	d_step {
		flight[m].counters.depth > 0 && flight[m].to == g &&
			(NO_INCARNATION || !flight[m].stale) && (NO_OVERLAP || flight[m].counters.first >= self.limit) ->
		assign(self.copy, flight[m].counters.first, flight[m].counters.depth);
		self.limit = END(self.copy);
		if
		:: DUPLICATE
		:: else -> lose(m)
		fi
	}
}

/* Engine.TakeOver and useImportedKeypair: a new keypair, or sealer.advance. */
inline takeOver(g) {
	d_step {
		self.copy.depth > 0 ->
		if
		:: !self.hasKeypair || self.copy.first >= END(self.counters) ->
			assign(self.counters, self.copy.first, self.copy.depth);
			send(g)
		:: else
		fi;
		assign(self.copy, 0, 0)
	}
}

proctype engine(byte g) {
	do
	:: export(g, (g + 1) % GATEWAYS, 0)
	:: export(g, (g + 1) % GATEWAYS, 1)
	:: export(g, (g + 2) % GATEWAYS, 0)
	:: export(g, (g + 2) % GATEWAYS, 1)
	:: import(g, 0)
	:: import(g, 1)
	:: takeOver(g)

	/* Engine.Drop, newer keys, or the key's expiry */
	:: d_step { self.hasKeypair -> eraseKeypair(g) }

	/* importedSessions.expire. A record outlasts the keypair and the copy. */
	:: d_step { self.copy.depth > 0 -> assign(self.copy, 0, 0) }
	:: d_step { !KEEP_RECORDS && !self.hasKeypair && self.copy.depth == 0 -> self.limit = 0 }

	/* Engine.RetireKeys and sealer.exhaust */
	:: d_step {
		renewIncarnation(g);
		self.given = (self.hasKeypair -> SUBRANGES - 1 : 0)
	}

	/* the process restarts */
	:: d_step {
		renewIncarnation(g);
		eraseKeypair(g);
		self.limit = 0
	}

	/* a snapshot with memory is restored, and no sign shows it */
	:: d_step { ROLLBACK && self.given > 0 -> self.given-- }
	od
}

proctype network() {
	do
	:: d_step { lose(0) }
	:: d_step { lose(1) }
	od
}

/* Gateway 0 has made the key in a handshake. */
init {
	atomic {
		d_step { send(0) };
		run engine(0);
		run engine(1);
		run engine(2);
		run network()
	}
}
