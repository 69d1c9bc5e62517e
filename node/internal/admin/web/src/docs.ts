// The search field of the documentation. Only the documentation loads this script, and queries stay in the browser.
import { directoryOf, type Match, newIndex, split, termOf } from "./docs_index"

const root = new URL("docs/", import.meta.url)
const field = document.querySelector("input")!
const article = document.querySelector("article")!
const results = document.querySelector<HTMLElement>(".results")!
const status = results.querySelector("p")!
const list = results.querySelector("ol")!

let index: ReturnType<typeof newIndex> | undefined

/** Loads the index once. After a failure it returns undefined, and the next call tries again. */
async function load() {
  index ??= fetch(new URL("search.json", root))
    .then(response => response.json())
    .then(newIndex)
  return index.catch(() => (index = undefined))
}

function element<Tag extends keyof HTMLElementTagNameMap>(tag: Tag, ...children: (Node | string)[]) {
  const e = document.createElement(tag)
  e.append(...children)
  return e
}

// The size of an excerpt, and of its part before the first match, in words and separators.
const excerptSize = 64
const leadSize = 12

/** Returns the passage that has the most terms, with the terms marked. */
function excerpt({ text, terms }: Match) {
  const parts = split(text)
  const matches = (part: string) => terms.includes(termOf(part))
  const passage = (start: number) => parts.slice(start, start + excerptSize)
  const score = (start: number) => new Set(passage(start).filter(matches).map(termOf)).size
  const starts = parts.flatMap((part, i) => (matches(part) ? Math.max(0, i - leadSize) : []))
  const best = starts.reduce((a, b) => (score(b) > score(a) ? b : a), 0)
  const marked = passage(best).map(part => (matches(part) ? element("mark", part) : part))
  return element("p", best ? "… " : "", ...marked, best + excerptSize < parts.length ? "…" : "")
}

const directories: Record<string, string> = { "": "Guide", tutorials: "Tutorial", design: "Design" }

function item(match: Match) {
  const link = element("a", match.heading || match.page)
  link.href = new URL(match.url, root).href
  const directory = directories[directoryOf(match)] ?? "Reference"
  return element("li", link, element("small", directory, match.heading && " · " + match.page), excerpt(match))
}

function showResults(shown: boolean) {
  results.hidden = !shown
  article.hidden = shown
}

async function search() {
  const query = field.value
  showResults(query.trim() != "")
  if (results.hidden) return
  status.textContent = "Searching…"
  const find = await load()
  if (query != field.value) return
  const matches = find?.(query) ?? []
  list.replaceChildren(...matches.map(item))
  if (!find) status.textContent = "The gateway does not answer. Type again to retry."
  else if (!matches.length) status.textContent = "Nothing matches. Try other words."
  else status.textContent = matches.length == 1 ? "1 section matches." : `The ${matches.length} best matches:`
}

/** Shows the search of the current history entry, so that Back returns to the results. */
function restore() {
  field.value = history.state ?? ""
  search()
}

field.addEventListener("focus", load)
field.addEventListener("input", () => {
  if (history.state) history.replaceState(null, "")
  search()
})
field.addEventListener("keydown", e => {
  if (e.key != "Enter") return
  e.preventDefault()
  list.querySelector("a")?.focus()
})
list.addEventListener("click", e => {
  if (!(e.target instanceof HTMLAnchorElement) || e.ctrlKey || e.metaKey || e.shiftKey) return
  history.replaceState(field.value, "")
  if (e.target.pathname == location.pathname) showResults(false) // the browser cannot scroll to a hidden heading
})
addEventListener("keydown", e => {
  if (e.key != "/" || e.target == field) return
  e.preventDefault()
  field.focus()
})
addEventListener("popstate", restore)
field.value ||= history.state ?? ""
search()
