// The networks behind gateways, and the access rules.
import { useState } from "preact/hooks"
import { call, may, urlOf } from "./api"
import { LoginRequirements } from "./device_login"
import { close } from "./dialog"
import { Choice, confirm, Field, Form, listOf, Select, type Submission, Tick, type Values } from "./form"
import { count } from "./format"
import { gateways, useRead } from "./live"
import type { Exit, Network, Rule, Rulebook, RuleDefaults, RuleVerdict } from "./types"
import { Badge, Card, Checks, Empty, Facts, Heading, Loaded, Note, Said, State, Table } from "./ui"

const addNetwork = () =>
  confirm(
    "Add a network",
    <>
      <Field label="Network name" name="name" required maxLength={63} placeholder="servers" />
      <Field label="Prefixes" name="prefixes" required placeholder="10.99.0.0/24, fd99::/64" />
      <fieldset>
        <legend>Gateways that reach it</legend>
        {gateways.value.map(g => (
          <Tick label={g.name} name={"via " + g.id} />
        ))}
      </fieldset>
      <Field
        label="Probe"
        name="probe"
        placeholder="10.99.0.5"
        hint="An address in it to ping, or address:port. A gateway that gets no answer is avoided."
      />
      <Choice
        label="Its servers see"
        name="mode"
        options={[
          ["masquerade", "The gateway's address", "Masqueraded: nothing to set up, but connections break if that gateway fails."],
          ["routed", "The device's address", "Routed: the network needs a route back, which is shown afterwards."],
        ]}
      />
    </>,
    {
      submit: "Add network",
      async run(v) {
        const via = gateways.value.map(g => g.id).filter(id => v["via " + id])
        await call("addNetwork", { name: v.name, prefixes: listOf(v.prefixes), via, probe: v.probe, routed: v.mode == "routed" })
        return `Added ${v.name}.`
      },
    },
  )

const removeNetwork = ({ name }: Network) =>
  confirm(`Remove ${name}?`, <p>Traffic to its addresses then exits at each device's own gateway, if the rules allow it.</p>, {
    submit: "Remove network",
    danger: true,
    force: "Remove anyway",
    run: (_, s) => call("removeNetwork", name, { force: s.forced }).then(() => `Removed ${name}.`),
  })

const ExitState = ({ exit: e }: { exit: Exit }) => (
  <div>
    <State tone={e.health == "healthy" ? "ok" : e.rank ? "warn" : "fail"}>
      {e.gateway}: {e.health}
    </State>
  </div>
)

function NetworkCard() {
  return (
    <Card title="Behind gateways" actions={may.administer() && <button onClick={addNetwork}>Add network</button>}>
      <Loaded read={useRead(urlOf("listNetworks"), { every: 2000 })}>
        {rows => (
          <>
            {rows
              .flatMap(n => n.problems ?? [])
              .map(c => (
                <Note tone={c.result == "warn" ? "warn" : "fail"}>
                  <Said text={c.text} /> <Said text={c.hint} />
                </Note>
              ))}
            <Table
              rows={rows}
              id={n => n.name}
              empty={
                <Empty title="No networks">
                  <p>Traffic to addresses outside all networks exits at the device's own gateway.</p>
                </Empty>
              }
              columns={[
                {
                  head: "Network",
                  cell: n => (
                    <>
                      {n.name}
                      <small>
                        {[n.prefixes?.join(", "), n.routed ? "routed" : "masqueraded", n.probe && "probe " + n.probe]
                          .filter(s => s)
                          .join(" · ")}
                      </small>
                      {n.routes?.map(r => (
                        <small>
                          Needs a route to {r.to} via {r.via || "one of its gateways"}
                        </small>
                      ))}
                    </>
                  ),
                },
                { head: "Exits", class: "third prose exits", cell: n => n.exits?.map(e => <ExitState exit={e} />) },
                may.administer() && {
                  head: "Actions",
                  class: "act",
                  cell: n => (
                    <button aria-label={"Remove " + n.name} onClick={() => removeNetwork(n)}>
                      Remove
                    </button>
                  ),
                },
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  )
}

const changeRules = (change: object, s: Submission, done: string) =>
  call("changeRules", { ...change, force: s.forced }).then(() => done)

const addRule = () =>
  confirm(
    "Add a rule",
    <>
      <p>A rule allows flows from a source to a destination, and their replies.</p>
      <Field
        label="From"
        name="from"
        required
        placeholder="tag:helpdesk"
        hint="A device's name, tag:NAME, network:NAME, an address or prefix, devices, gateways, internet or any."
      />
      <Field
        label="To"
        name="to"
        required
        placeholder="network:servers:tcp/443"
        hint="The same, optionally followed by ports, as in :tcp/443,8000-8100,udp/53,icmp."
      />
      <Field label="Note" name="note" />
    </>,
    { submit: "Add rule", force: "Add anyway", run: (v, s) => changeRules({ add: [v] }, s, "Added the rule.") },
  )

function removeRule(r: Rule) {
  const kind = r.expect ? "expectation" : "rule"
  confirm(
    `Remove this ${kind}?`,
    <>
      <Facts of={{ From: r.from, To: r.to, Note: r.note }} />
      <p>{r.expect ? "Changes that break it are no longer refused." : "Flows that nothing else allows stop at once."}</p>
    </>,
    {
      submit: "Remove " + kind,
      danger: true,
      force: "Remove anyway",
      run: (_, s) => changeRules({ remove: [r.id] }, s, `Removed the ${kind}.`),
    },
  )
}

const RuleCard = ({ book }: { book: Rulebook }) => (
  <Card
    title="Rules"
    lead="Rules only allow, so their order does not matter."
    actions={may.administer() && <button onClick={addRule}>Add rule</button>}>
    <Table
      rows={[...(book.rules ?? []), ...(book.expectations ?? [])]}
      id={r => r.id}
      empty={<Empty title="No rules" />}
      columns={[
        {
          head: "From",
          class: "third",
          cell: r => (
            <>
              {r.from} {r.expect && <Badge>expect {r.expect}</Badge>}
              <small>{[r.id.slice(0, 8), r.note].filter(s => s).join(" · ")}</small>
            </>
          ),
        },
        {
          head: "To",
          class: "prose",
          cell: r => (
            <>
              {r.to} {r.problem && <Badge tone="warn">{r.expect ? "broken" : "no effect"}</Badge>}
              {r.problem && (
                <small>
                  <Said text={r.problem} />
                </small>
              )}
            </>
          ),
        },
        may.administer() && {
          head: "Actions",
          class: "act",
          cell: r => (
            <button aria-label={`Remove ${r.from} to ${r.to}`} onClick={() => removeRule(r)}>
              Remove
            </button>
          ),
        },
      ]}
    />
  </Card>
)

const defaults = [
  ["devices", "Between devices", "Also the networks behind them."],
  [
    "networks",
    "Devices and networks",
    "From devices to everything behind gateways, including the internet, and from routed networks to devices.",
  ],
] as const

const changeDefaults = (was: RuleDefaults) =>
  confirm(
    "Change the defaults",
    <>
      {!was.devices && (
        <Note tone="warn">
          From then on, devices reach the gateways' mesh and admin ports only by a rule, and hosts connect to devices only from a
          routed network or by a rule.
        </Note>
      )}
      {defaults.map(([name, label, hint]) => (
        <Select
          {...{ name, label, hint }}
          initial={was[name]}
          options={[
            ["allow", "allow"],
            ["deny", "deny"],
          ]}
        />
      ))}
    </>,
    {
      submit: "Save",
      force: "Save anyway",
      async run(v, s) {
        const changed = defaults.map(([name]) => name).filter(name => v[name] != was[name]) // the other may have changed meanwhile
        if (!changed.length) return close()
        return changeRules({ defaults: Object.fromEntries(changed.map(name => [name, v[name]])) }, s, "Saved the defaults.")
      },
    },
  )

const DefaultCard = ({ now }: { now: RuleDefaults }) => (
  <Card
    title="Defaults"
    lead="Defaults apply to flows that no rule allows."
    actions={may.administer() && <button onClick={() => changeDefaults(now)}>Change defaults</button>}>
    {now.devices ? (
      <ul class="list">
        {defaults.map(([name, label, hint]) => (
          <li class="setting">
            <div>
              <b>{label}</b>
              <small>{hint}</small>
            </div>
            <span>{now[name]}</span>
          </li>
        ))}
      </ul>
    ) : (
      <Note>No defaults are set: devices reach each other and all networks.</Note>
    )}
  </Card>
)

function TestCard() {
  const [verdict, setVerdict] = useState<RuleVerdict>()
  async function test(v: Values) {
    setVerdict(undefined)
    setVerdict(await call("testRules", v))
  }
  const findings = (verdict?.flows ?? []).map(f => ({
    result: f.allowed ? "ok" : "fail",
    name: f.allowed ? "Allowed" : "Denied",
    text: f.why,
    hint: `${f.from} to ${f.to}` + (f.alike ? `, and ${count(f.alike, "more flow")}` : ""),
  }))
  return (
    <Card title="Test a flow" lead="Shows which rule or default applies. No packet is sent.">
      <Form submit="Test" run={test}>
        <div class="pair">
          <Field label="Source" name="from" required hint="A device, tag:NAME or an address." />
          <Field label="Destination and port" name="to" required hint="Such as 10.99.0.5:443 or anna:icmp." />
        </div>
        <div role="status">{verdict && <Checks checks={findings} />}</div>
      </Form>
    </Card>
  )
}

export const Networks = () => (
  <>
    <Heading title="Networks" lead="The networks behind gateways, and the rules for access." />
    <div class="stack">
      <NetworkCard />
      <Loaded read={useRead(urlOf("listRules"), { on: ["other", "devices"], gap: 1000 })}>
        {book => (
          <>
            <RuleCard book={book} />
            <LoginRequirements />
            <div class="columns">
              <DefaultCard now={book.defaults} />
              <TestCard />
            </div>
          </>
        )}
      </Loaded>
    </div>
  </>
)
