// Alerts, silences and alert rules.
import { useState } from "preact/hooks"
import { call, may, urlOf } from "./api"
import { attempt, close, Menu } from "./dialog"
import { Choice, confirm, Field, Select } from "./form"
import { capital, duration, lasting, moment, names, number, readable } from "./format"
import { gateways, useRead } from "./live"
import { Receivers } from "./receivers"
import { around, historyLink, route } from "./route"
import type { AlertRule, AlertRuleChange, ClusterAlert, Input, Silence } from "./types"
import { Advice, Badge, Card, Empty, Heading, Icon, Loaded, Note, Pager, pageSize, Said, Search, State, Table } from "./ui"

const pace = { on: ["gateways", "other"], gap: 1000, every: 4000 }

export function Alerts() {
  const tabs = { "": "Firing and resolved", receivers: "Receivers", rules: "Rules" },
    current = route.value[1] == "receivers" || route.value[1] == "rules" ? route.value[1] : ""
  const receivers = useRead(urlOf("listReceivers"), pace),
    failing = receivers.data?.filter(r => r.problem).map(r => r.name) ?? []
  const toReceivers = (
    <a class="button" href="#/alerts/receivers">
      Show receivers
    </a>
  )
  return (
    <>
      <Heading title="Alerts" lead="Each alert is sent once when it fires, and once when it is resolved." />
      <nav class="tabs" aria-label="Alerts">
        {Object.entries(tabs).map(([to, label]) => (
          <a href={"#/alerts/" + to} aria-current={to == current ? "page" : undefined}>
            {label}
            {to == "receivers" && failing.length > 0 && <i class="warn">{failing.length}</i>}
          </a>
        ))}
      </nav>
      <div class="stack">
        {!current && receivers.data?.length == 0 && (
          <Note action={toReceivers}>Alerts are not sent, because there is no receiver.</Note>
        )}
        {!current && failing.length > 0 && (
          <Note tone="warn" action={toReceivers}>
            Alerts do not reach {names(failing)}.
          </Note>
        )}
        {current == "receivers" ? <Receivers read={receivers} /> : current == "rules" ? <Rules /> : <Episodes />}
      </div>
    </>
  )
}

const hour = 3600
const silenceSeconds = [hour, 4 * hour, 12 * hour, 48 * hour, 7 * 24 * hour, 30 * 24 * hour]

function scopeOf(s: { rule?: string; category?: string; gateway?: string }) {
  const what = s.rule ? "Rule " + s.rule : s.category ? "Category " + s.category : "All alerts"
  return s.gateway ? `${what} of ${s.gateway}` : what
}

/** Offers to silence an alert or a wider scope. Without an alert, offers one gateway's alerts or all. */
function silence(a?: ClusterAlert) {
  const member = gateways.value.find(g => g.id == a?.gateway_id)?.name
  const own = !a ? [] : member ? [{ rule: a.rule, gateway: member }, { rule: a.rule }, { gateway: member }] : [{ rule: a.rule }]
  const scopes = a ? [...own, { category: a.category }] : [...gateways.value.map(g => ({ gateway: g.name })), {}]
  confirm(
    "Silence alerts",
    <>
      <p>Silenced alerts are shown here, but not sent. Any that still fire when the silence ends are sent then.</p>
      <Select label="Which" name="scope" options={scopes.map((s, i) => [i, scopeOf(s)])} />
      <Select label="For" name="seconds" options={silenceSeconds.map(s => [s, duration(s * 1000)])} />
      <Field label="Reason" name="comment" maxLength={200} hint="For your colleagues. Optional." />
    </>,
    {
      submit: "Begin silence",
      run: v =>
        call("addSilence", { ...scopes[+v.scope], seconds: +v.seconds, comment: v.comment }).then(
          s => `Silenced until ${moment(s.until)}.`,
        ),
    },
  )
}

function Episode({ alert: a, all }: { alert: ClusterAlert; all: ClusterAlert[] }) {
  const cause = all.find(x => x.id == a.cause),
    critical = a.severity == "critical"
  const tone = a.resolved ? "ok" : critical ? "fail" : "warn"
  const facts = [
    a.resolved
      ? `${moment(a.since)}, for ${duration(Date.parse(a.resolved) - Date.parse(a.since))}`
      : `Since ${moment(a.since)} (${lasting(a.since)})`,
    "rule " + a.rule,
    cause && `follows from “${cause.text}”`,
    a.sent_to?.length ? "sent to " + names(a.sent_to) : !cause && "not sent",
    "ID " + a.id,
  ]
  return (
    <li class={"finding " + tone}>
      <Icon name={tone} />
      <div>
        <b class="named">
          {a.gateway && !a.text.includes(a.gateway) && a.gateway + ": "}
          {readable(a.text)}
        </b>
        <Badge tone={a.resolved ? "idle" : tone}>{a.severity}</Badge> {a.silenced_by && <Badge>silenced</Badge>}
        {a.details?.map(line => (
          <p>
            <Said text={line} />
          </p>
        ))}
        {!a.resolved && a.hint && (
          <p>
            <Advice of={a} />
          </p>
        )}
        <small>
          {facts.filter(f => f).join(" · ")} · <a href={historyLink(around(a.since))}>What happened then</a>
        </small>
      </div>
      {may.administer() && !a.resolved && !a.silenced_by && (
        <button aria-label={`Silence ${a.rule}${a.gateway && " of " + a.gateway}`} onClick={() => silence(a)}>
          Silence
        </button>
      )}
    </li>
  )
}

function Episodes() {
  const [offset, setOffset] = useState(0)
  return (
    <Loaded read={useRead(urlOf("listAlerts", { all: true }), pace)}>
      {all => {
        const firing = all.filter(a => !a.resolved),
          resolved = all.filter(a => a.resolved)
        const list = (some: ClusterAlert[]) => (
          <ul class="list">
            {some.map(a => (
              <Episode key={a.id} alert={a} all={all} />
            ))}
          </ul>
        )
        return (
          <>
            <Card title="Firing" actions={may.administer() && <button onClick={() => silence()}>Silence for maintenance</button>}>
              {firing.length ? list(firing) : <Empty title="No alerts are firing" />}
            </Card>
            <Silences />
            <Card title="Resolved" lead="From the last 30 days at most.">
              {resolved.length ? list(resolved.slice(offset, offset + pageSize)) : <Empty title="None so far" />}
              <Pager offset={offset} total={resolved.length} onMove={setOffset} />
            </Card>
          </>
        )
      }}
    </Loaded>
  )
}

function Silences() {
  const all = useRead(urlOf("listSilences"), pace).data
  if (!all?.length) return null
  const end = (s: Silence) => attempt(() => call("removeSilence", s.id), "Ended the silence.")
  return (
    <Card title="Silences">
      <ul class="list">
        {all.map(s => (
          <li key={s.id} class="setting">
            <div>
              <b>{scopeOf(s)}</b>
              <small>
                Until {moment(s.until)}
                {s.comment && " · " + s.comment}
              </small>
            </div>
            {may.administer() && (
              <button aria-label={"End silence: " + scopeOf(s)} onClick={() => end(s)}>
                End silence
              </button>
            )}
          </li>
        ))}
      </ul>
    </Card>
  )
}

const change = (r: AlertRule, c: Input<AlertRuleChange>) => call("changeAlertRule", r.name, c)

function edit(r: AlertRule) {
  const field = (name: "wait_seconds" | "settle_seconds" | "threshold", label: string, hint?: string) => (
    <Field {...{ name, label, hint }} type="number" required min={0} defaultValue={String(r[name])} />
  )
  confirm(
    `Edit rule ${r.name}`,
    <>
      <p>It fires when {r.meaning}.</p>
      {r.unit && field("threshold", `Threshold (${r.unit})`)}
      {field("wait_seconds", "Wait", "Seconds that the problem must last before the alert fires.")}
      {field("settle_seconds", "Settle", "Seconds that a flapping problem (three times in an hour) must stay absent.")}
      <Choice label="Severity" name="severity" initial={r.severity} options={["warning", "critical"].map(s => [s, capital(s)])} />
    </>,
    {
      submit: "Save",
      async run(v) {
        const changed = Object.entries(v).filter(([f, value]) => value != String(r[f as keyof AlertRule]))
        if (!changed.length) return close()
        await change(r, Object.fromEntries(changed.map(([f, value]) => [f, f == "severity" ? value : +value])))
        return `Saved ${r.name}.`
      },
    },
  )
}

function RuleMenu({ rule: r }: { rule: AlertRule }) {
  const other = r.enabled ? "off" : "on"
  return (
    <Menu
      label={"Actions for " + r.name}
      items={[
        ["Edit", () => edit(r)],
        ["Switch " + other, () => attempt(() => change(r, { enabled: !r.enabled }), `Switched ${r.name} ${other}.`)],
        r.changed && ["Reset to default", () => attempt(() => change(r, { reset: true }), `Reset ${r.name}.`)],
      ]}
    />
  )
}

const limits = (r: AlertRule) =>
  (r.unit && `${number(r.threshold)} ${r.unit}, `) + (r.wait_seconds ? "after " + duration(r.wait_seconds * 1000) : "at once")

const RuleTable = ({ rules }: { rules: AlertRule[] }) => (
  <Table
    rows={rules}
    id={r => r.name}
    empty={<Empty title="No rule matches" />}
    columns={[
      {
        head: "Rule",
        cell: r => (
          <>
            <span class="named">{r.name}</span>
            {r.changed && <Badge>changed</Badge>}
            <small>{capital(r.meaning)}.</small>
            <small class="sm">{capital(limits(r))}.</small>
          </>
        ),
      },
      { head: "Category", class: "lg", cell: r => r.category },
      { head: "Fires", class: "md", cell: limits },
      { head: "State", cell: r => (r.enabled ? <State tone="ok">On, {r.severity}</State> : <State tone="idle">Off</State>) },
      may.administer() && { head: "Actions", class: "act", cell: r => <RuleMenu rule={r} /> },
    ]}
  />
)

/** Lists the rules, first those that differ from their defaults. */
function Rules() {
  const [search, setSearch] = useState("")
  const matches = (r: AlertRule) => [r.name, r.meaning, r.category].join(" ").toLowerCase().includes(search.trim().toLowerCase())
  return (
    <Card title="Alert rules" actions={<Search label="Search alert rules" value={search} onInput={setSearch} />}>
      <Loaded read={useRead(urlOf("listAlertRules"))}>
        {all => <RuleTable rules={all.filter(matches).toSorted((a, b) => +b.changed - +a.changed)} />}
      </Loaded>
    </Card>
  )
}
