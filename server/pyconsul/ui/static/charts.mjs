// Shows a chart's value under the pointer, and zooms to a selected range. A group of
// charts has its period in data-since, data-step and data-slots, and each chart has
// its values in data-values, as [first slot, number of slots, text].
const CHART = "svg[data-values]", GROUP = "[data-slots]"
const DRAG_PX = 5

// These are outside of main, which live updates replace.
const band = Object.assign(document.createElement("div"), {className: "band", hidden: true})
const readout = Object.assign(document.createElement("div"), {className: "readout", role: "status"})
document.body.append(band, readout)

let cursor      // {chart, slot, anchor}; a selection reaches from anchor to slot
let press       // {chart, x, slot} while the pointer is down

function enable(root) {
  for (const group of root.querySelectorAll(GROUP)) {
    group.tabIndex = 0
    for (const title of group.querySelectorAll("svg title")) title.remove()   // the readout replaces them
  }
}

function periodOf(chart) {
  const {since, step, slots} = chart.closest(GROUP).dataset
  return {slots: +slots, step: +step, start: slot => +since + slot * step}
}

function slotAt(chart, x) {
  const box = chart.getBoundingClientRect(), {slots} = periodOf(chart)
  return Math.max(0, Math.min(slots - 1, Math.floor((x - box.left) / box.width * slots)))
}

function selection() {
  const {slot, anchor = slot} = cursor
  return [Math.min(slot, anchor), Math.max(slot, anchor) + 1]
}

function time(seconds, step, dated) {
  const at = new Date(seconds * 1000)
  const date = dated && at.toDateString() !== new Date().toDateString() ? {month: "short", day: "numeric"} : {}
  return at.toLocaleString("en-US", {...date, hourCycle: "h23", hour: "2-digit", minute: "2-digit", second: step % 60 ? "2-digit" : undefined})
}

function show(next) {
  cursor = next?.chart.isConnected ? next : undefined
  band.hidden = !cursor
  if (!cursor) return readout.replaceChildren()
  const {chart, slot, anchor} = cursor, {slots, step, start} = periodOf(chart), [first, end] = selection()
  const value = JSON.parse(chart.dataset.values).find(([from, count]) => from <= slot && slot < from + count)
  const what = anchor === undefined ? `${chart.dataset.name}: ${value?.[2] ?? chart.dataset.otherwise}` : "Zoom to"
  const when = `${time(start(first), step, true)} to ${time(start(end), step, false)}`
  if (readout.textContent !== `${what} ${when}`) readout.replaceChildren(Object.assign(document.createElement("b"), {textContent: what}), ` ${when}`)
  // The Content-Security-Policy forbids style attributes, but allows these properties.
  const box = chart.getBoundingClientRect(), width = box.width / slots, left = box.left + first * width
  const place = (element, x, y) => Object.assign(element.style, {left: `${x + scrollX}px`, top: `${y + scrollY}px`})
  place(band, left, box.top - 3)
  Object.assign(band.style, {width: `${(end - first) * width}px`, height: `${box.height + 6}px`})
  const room = document.documentElement.clientWidth - readout.offsetWidth - 4
  place(readout, Math.max(4, Math.min(left - readout.offsetWidth / 2, room)), box.top - readout.offsetHeight - 6)
}

function zoom() {
  const url = new URL(location), {start} = periodOf(cursor.chart), [first, end] = selection()
  for (const name of ["range", "at", "before"]) url.searchParams.delete(name)
  url.searchParams.set("since", start(first))
  url.searchParams.set("until", start(end))
  url.hash = cursor.chart.closest("section").getAttribute("aria-labelledby")
  location.assign(url)
}

document.addEventListener("pointerdown", event => {
  const chart = event.target.closest(CHART)
  if (!chart || event.button) return show()
  press = {chart, x: event.clientX, slot: slotAt(chart, event.clientX)}
  show({chart, slot: press.slot})
})
document.addEventListener("pointermove", event => {
  const chart = press?.chart ?? event.target.closest?.(CHART)
  if (!chart?.isConnected) return show()
  const drags = press && Math.abs(event.clientX - press.x) > DRAG_PX
  show({chart, slot: slotAt(chart, event.clientX), anchor: drags ? press.slot : undefined})
})
document.addEventListener("pointerup", () => {
  if (press && cursor?.anchor !== undefined) {
    // The drag might end on the link of a bar.
    document.addEventListener("click", event => event.preventDefault(), {once: true})
    zoom()
  }
  press = undefined
})
document.addEventListener("pointercancel", () => show(press = undefined))
document.addEventListener("dragstart", event => event.target.closest?.(CHART) && event.preventDefault())
document.addEventListener("focusout", () => press || show())

document.addEventListener("keydown", event => {
  if (event.key === "Escape") return show(press = undefined)
  if (!event.target.matches(GROUP) || event.altKey || event.ctrlKey || event.metaKey) return
  const charts = [...event.target.querySelectorAll(CHART)], last = event.target.dataset.slots - 1
  if (!charts.length) return
  const now = charts.includes(cursor?.chart) ? cursor : undefined
  const {chart, slot, anchor} = now ?? {chart: charts[0], slot: last}
  const to = {ArrowLeft: slot - 1, ArrowRight: slot + 1, PageUp: slot - 10, PageDown: slot + 10, Home: 0, End: last}[event.key]
  const rows = {ArrowUp: -1, ArrowDown: 1}[event.key]
  if (to !== undefined) show({chart, slot: Math.max(0, Math.min(last, to)), anchor: event.shiftKey ? anchor ?? slot : undefined})
  else if (rows) show({chart: now && charts[charts.indexOf(chart) + rows] || chart, slot})
  else if (event.key === "Enter" && now) zoom()
  else return
  event.preventDefault()
})

enable(document)
document.addEventListener("update", event => {
  enable(event.detail)
  queueMicrotask(() => show(cursor))      // after the update has been applied
})
