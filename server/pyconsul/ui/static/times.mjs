// Shows times in the reader's time zone. The server writes the same formats in UTC.
const two = number => String(number).padStart(2, "0")
const clock = (at, seconds) => [at.getHours(), at.getMinutes(), ...seconds ? [at.getSeconds()] : []].map(two).join(":")
const zones = new Intl.DateTimeFormat(undefined, {timeZoneName: "short"})
const months = new Intl.DateTimeFormat("en-US", {month: "short"})
const zone = at => zones.formatToParts(at).find(part => part.type === "timeZoneName").value

function day(at) {
  const today = new Date()
  if (at.toDateString() === today.toDateString()) return ""
  return `${months.format(at)} ${at.getDate()}, ${at.getFullYear() === today.getFullYear() ? "" : at.getFullYear() + ", "}`
}

function localize(root) {
  for (const time of root.querySelectorAll("time[datetime]")) {
    const at = new Date(time.dateTime), parts = time.dataset.clock
    time.title = `${at.getFullYear()}-${two(at.getMonth() + 1)}-${two(at.getDate())} ${clock(at, true)} ${zone(at)}`
    if (parts) time.textContent = (parts.includes("date") ? day(at) : "") + clock(at, parts.includes("seconds"))
  }
  for (const name of root.querySelectorAll("[data-zone]")) name.textContent = zone(new Date())
}

localize(document)
document.addEventListener("update", event => localize(event.detail))
