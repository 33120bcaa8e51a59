// Warns when another client changes the key that is being edited. It long-polls the
// key's read-only page, and pauses while the tab is hidden.
const text = document.querySelector("#text")
const news = document.querySelector("#news")
let controller

async function watch() {
  let index = ""
  for (;;) {
    if (document.hidden) await new Promise(go => document.addEventListener("visibilitychange", go, {once: true}))
    const url = new URL(location.pathname, location)
    if (index) url.searchParams.set("index", index)
    controller = new AbortController()
    try {
      const reply = await fetch(url, {signal: controller.signal})
      if (reply.status === 204) continue
      if (reply.status !== 200 && reply.status !== 404) return
      const page = new DOMParser().parseFromString(await reply.text(), "text/html")
      const version = page.querySelector("[data-version]")?.dataset.version
      if (version !== text.dataset.version) return news.hidden = false
      index = page.querySelector(".live").dataset.index
    } catch (error) {
      if (error.name !== "AbortError") return
    }
  }
}
if (text && news) {
  document.addEventListener("visibilitychange", () => document.hidden && controller?.abort())
  watch()
}
