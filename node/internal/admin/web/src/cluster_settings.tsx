// The settings of the cluster.
import { useState } from "preact/hooks"
import { call, may, urlOf } from "./api"
import { Choice, confirm, expecting, Field, Lines, listOf, Tick, type Values } from "./form"
import { capital, number, sentence } from "./format"
import { overview, useRead } from "./live"
import { type SettingForm, settingForms, settingGroups } from "./setting_forms"
import type { Setting } from "./types"
import { Card, Empty, Loaded, Note, Said, Search } from "./ui"

/** Returns the form of a setting. A setting that the page does not know is entered as text. */
const formOf = (s: Setting): SettingForm =>
  settingForms[s.name] ?? {
    label: capital(s.name.replaceAll("-", " ")),
    help: sentence(s.meaning),
    input: { text: "" },
    empty: capital(s.empty),
  }

/** Splits text at spaces and control characters. */
const wordsOf = (text: string) => text.split(/[\0- ]+/)

/** Formats a value of a setting for reading. */
function display(value: string, { input, empty = "" }: SettingForm) {
  if ("choices" in input) return input.choices.find(c => c[0] == value)?.[1] ?? value
  if (!value) return empty
  if ("number" in input)
    return input.unit ? `${number(+value)} ${+value == 1 ? input.unit.replace(/s$/, "") : input.unit}` : value
  if ("lines" in input && input.commas) return wordsOf(value).join("\n")
  const labels = Object.fromEntries("ticks" in input ? input.ticks : [])
  return listOf(value)
    .map(item => labels[item] ?? item)
    .join(", ")
}

function Input({ setting: s }: { setting: Setting }) {
  const form = formOf(s),
    { label, input } = form
  const usual = s.empty ? `If empty: ${form.empty}.` : s.default && `Default: ${display(s.default, form)}.`
  const field = { label, name: s.name, required: !s.empty, defaultValue: s.value, hint: usual }
  if ("choices" in input) return <Choice stacked label={label} name={s.name} options={input.choices} initial={s.value} />
  if ("text" in input) return <Field {...field} placeholder={input.text} />
  if ("lines" in input) {
    const lines = (input.commas ? wordsOf(s.value) : listOf(s.value)).join("\n")
    return <Lines {...field} rows={4} defaultValue={lines} placeholder={input.lines} hint={"One entry per line. " + usual} />
  }
  if ("number" in input) {
    const [min, max] = input.number
    const range = `From ${display(String(min), form)} to ${display(String(max), form)}. `
    return <Field {...field} type="number" min={min} max={max} hint={range + usual} />
  }
  return (
    <fieldset>
      <legend>{label}</legend>
      {input.ticks.map(([value, text]) => (
        <Tick label={text} name={value} initial={listOf(s.value).includes(value)} />
      ))}
    </fieldset>
  )
}

/** Returns the value that was entered into an Input. */
function entered(s: Setting, v: Values) {
  const { input } = formOf(s)
  if ("ticks" in input) return Object.keys(v).join(",")
  if ("lines" in input && input.commas) return wordsOf(v[s.name].trim()).join(" ")
  return "lines" in input ? listOf(v[s.name]).join(",") : v[s.name]
}

/** Opens the form of a setting, which shows `value` at first. */
export function changeSetting(s: Setting, value = s.value) {
  const { help, warning } = formOf(s)
  confirm(
    "Change a setting",
    <>
      <Input setting={{ ...s, value }} />
      <p>
        <Said text={help} />
      </p>
      {warning && <Note tone="warn">{warning}</Note>}
    </>,
    {
      submit: "Save",
      force: "Save anyway",
      async run(v, sent) {
        const change = { [s.name]: entered(s, v), force: String(sent.forced) }
        const applied = await call("changeSettings", change, expecting({ [s.name]: s.value }, sent))
        return applied.warnings?.length ? `Saved the setting, but ${applied.warnings[0]}.` : "Saved the setting."
      },
    },
  )
}

function Row({ setting: s }: { setting: Setting }) {
  const form = formOf(s),
    earlier = s.name == "pool" && overview.value.data?.status.earlier_pools?.join(", ")
  return (
    <li class="setting">
      <div>
        <b>{form.label}</b>
        <small>
          <Said text={form.help} />
        </small>
      </div>
      <span class={s.value ? "" : "soft"}>
        {display(s.value, form)}
        {earlier && <small>Still in use: {earlier}</small>}
      </span>
      {may.administer() && (
        <button aria-label={"Change " + form.label} onClick={() => changeSetting(s)}>
          Change
        </button>
      )}
    </li>
  )
}

/** Reports whether each word of a search is in the setting's row, keywords, group or name on the command line. */
function matches(s: Setting, group: string, search: string) {
  const form = formOf(s),
    text = [group, s.name, form.label, form.help, form.keywords, display(s.value, form)].join(" ").toLowerCase()
  return wordsOf(search.toLowerCase()).every(word => text.includes(word))
}

/** Returns the settings that match a search, in groups that are not empty. */
function byGroup(all: Setting[], search: string) {
  const listed = (forms: object) => Object.keys(forms).flatMap(name => all.filter(s => s.name == name))
  return Object.entries(settingGroups)
    .map(([title, forms]) => ({ title, rows: listed(forms) }))
    .concat({ title: "Other settings", rows: all.filter(s => !settingForms[s.name]) })
    .map(({ title, rows }) => ({ title, rows: rows.filter(s => matches(s, title, search)) }))
    .filter(group => group.rows.length)
}

function Groups({ all, search }: { all: Setting[]; search: string }) {
  const groups = byGroup(all, search)
  if (!groups.length)
    return (
      <Empty icon="search" title="No setting matches">
        <p>
          Try fewer words, or search{" "}
          <a href="docs/" target="_blank">
            the documentation
          </a>
          .
        </p>
      </Empty>
    )
  return groups.map(({ title, rows }) => (
    <Card key={title} title={title}>
      <ul class="list">
        {rows.map(s => (
          <Row key={s.name} setting={s} />
        ))}
      </ul>
    </Card>
  ))
}

export function ClusterSettings() {
  const [search, setSearch] = useState("")
  return (
    <>
      <Search label="Search the settings" value={search} onInput={setSearch} />
      <Loaded read={useRead(urlOf("listSettings"))}>{all => <Groups all={all} search={search} />}</Loaded>
    </>
  )
}
