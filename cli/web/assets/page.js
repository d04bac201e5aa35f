// Keeps the screen current, and sends actions.
const DEBOUNCE_MS = 400;
const RETRY_MS = 3000;
// Not every change has an event.
const RESYNC_MS = 15000;

let stream, refreshTimer, retryTimer;
let lastHtml = document.querySelector("main").innerHTML;

function showConnection(isLost) {
  document.body.classList.toggle("stale", isLost);
  document.getElementById("connection").textContent = isLost ? "Connection lost: this data is old" : "";
}

async function refresh() {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(20000) });
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html").querySelector("main");
    const main = document.querySelector("main");
    const isInUse = document.activeElement.matches("main input") || !getSelection().isCollapsed;
    if (fresh.innerHTML !== lastHtml && !isInUse) {
      lastHtml = fresh.innerHTML;
      main.replaceChildren(...fresh.childNodes);
    }
    showConnection(response.status >= 500);
  } catch {
    showConnection(true);
  }
}

function scheduleRefresh() {
  if (document.hidden) return;
  refreshTimer ??= setTimeout(() => refresh().finally(() => (refreshTimer = undefined)), DEBOUNCE_MS);
}

function connect() {
  stream?.close();
  clearTimeout(retryTimer);
  if (document.hidden) return;
  stream = new EventSource("/changes");
  stream.onopen = stream.onmessage = scheduleRefresh;
  stream.onerror = () => {
    showConnection(true);
    stream.close();
    retryTimer = setTimeout(connect, RETRY_MS);
  };
}

document.addEventListener("submit", async (event) => {
  const form = event.target;
  if (form.method !== "post" || form.id === "login") return;
  event.preventDefault();
  const query = new URLSearchParams(new FormData(form));
  document.activeElement.blur();
  document.getElementById("result").textContent = await fetch(`${form.action}?${query}`, { method: "POST" })
    .then((response) => response.text())
    .catch(() => "No answer. The change may have been made.");
  scheduleRefresh();
});
document.addEventListener("visibilitychange", connect);
setInterval(scheduleRefresh, RESYNC_MS);
connect();
