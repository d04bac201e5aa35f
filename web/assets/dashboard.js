// What all screens share: live updates, the search, and times in the reader's zone.
"use strict";

const $ = (selector, root = document) => root.querySelector(selector);

const skep = (() => {
  // Metrics and ages change without an event.
  const REFRESH_MS = 10_000;
  // The screen waits for metrics, or shows the progress of something.
  const LOADING_MS = 500;
  const PAUSE_MS = 300;
  const RETRY_MS = 2000;
  // Each stream has a message at least every 5 s.
  const SILENCE_MS = 12_000;
  const REQUEST_MS = 20_000;

  // To make a format takes a hundred times as long as to use it.
  const clocks = {};
  const clock = (date, more = {}) => {
    const day = date.toDateString() === new Date().toDateString() ? {} : { month: "short", day: "numeric" };
    const options = { ...day, hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...more };
    return (clocks[JSON.stringify(options)] ??= new Intl.DateTimeFormat([], options)).format(date);
  };

  function localiseTimes(root) {
    for (const time of root.querySelectorAll("time")) {
      const date = new Date(time.dateTime);
      time.title = date.toLocaleString();
      if ("clock" in time.dataset) time.textContent = clock(date, time.closest(".axis") ? {} : { second: "2-digit" });
    }
  }

  // The stream and the requests can fail separately, and either failure makes the screen old.
  const problems = new Map();
  let currentAt = new Date();

  function report(source, problem) {
    if (problem) problems.set(source, problem);
    else problems.delete(source);
    const [first] = problems.values();
    if (!first) currentAt = new Date();
    const text = first ? `${first} What you see is from ${clock(currentAt, { second: "2-digit" })}.` : "";
    if ($("#connection").textContent !== text) $("#connection").textContent = text;
    document.body.classList.toggle("stale", Boolean(first));
  }

  // Holds the one stream of this tab while it is visible. `url` is called for each connection.
  function stream(url, handlers) {
    let source, timer;
    const close = () => {
      source?.close();
      clearTimeout(timer);
    };
    const lose = () => {
      close();
      report("stream", "The connection is lost.");
      timer = setTimeout(open, RETRY_MS);
      handlers.lost?.();
    };
    const watch = () => {
      clearTimeout(timer);
      timer = setTimeout(lose, SILENCE_MS);
    };
    function open() {
      close();
      if (document.hidden) return;
      source = new EventSource(url());
      source.onerror = lose;
      source.onopen = handlers.open;
      watch();
      for (const name of ["alive", "changed", "lines", "end"]) {
        source.addEventListener(name, (event) => {
          watch();
          report("stream");
          if (name === "end") close();
          handlers[name]?.(event.data);
        });
      }
    }
    document.addEventListener("visibilitychange", open);
    addEventListener("pageshow", (event) => event.persisted && open());
    addEventListener("pagehide", close);
    open();
    return open;
  }

  const parse = (html) => new DOMParser().parseFromString(html, "text/html");

  // A login that has ended leads to the login screen.
  async function load() {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(REQUEST_MS) });
    if (response.status === 401 || response.redirected) location.reload();
    else return response;
  }

  async function fetchScreen() {
    const response = await load();
    if (!response) return;
    const next = parse(await response.text());
    if (response.status >= 500) return report("screen", `${$("[role=alert]", next)?.textContent ?? "No response"}.`);
    localiseTimes(next);
    document.title = next.title;
    // What the user types, has selected or has opened stays.
    const selection = getSelection();
    const isKept = (node) => node instanceof HTMLInputElement || node instanceof HTMLSelectElement || (node instanceof Text && !selection.isCollapsed && selection.containsNode(node));
    Idiomorph.morph($("#screen"), $("#screen", next), { callbacks: { beforeNodeMorphed: (node) => !isKept(node), beforeAttributeUpdated: (name) => name !== "open" } });
    report("screen");
  }

  let [isFetching, isDue, refreshTimer] = [false, false];

  async function refresh() {
    isDue = true;
    if (isFetching) return;
    isFetching = true;
    while (isDue && !document.hidden) {
      isDue = false;
      const start = performance.now();
      await fetchScreen().catch(() => report("screen", "The connection is lost."));
      // A busy swarm must not keep a manager busy with screens.
      await new Promise((resume) => setTimeout(resume, Math.min(REFRESH_MS, Math.max(PAUSE_MS, 2 * (performance.now() - start)))));
    }
    isFetching = false;
    clearTimeout(refreshTimer);
    refreshTimer = setTimeout(refresh, $("[data-loading]") ? LOADING_MS : REFRESH_MS);
  }

  localiseTimes(document);
  const refreshMode = $("#screen").dataset.refresh;
  if (refreshMode !== "never") stream(() => "/changes", { open: refresh, lost: refresh, changed: refreshMode === "live" ? refresh : undefined });

  // The markup of an answer, or of the reason why there is none.
  async function fragment(url, options, otherwise) {
    const response = await fetch(url, options).catch(() => null);
    if (response?.redirected) location.reload();
    const text = await response?.text().catch(() => null);
    if (text && response.headers.get("content-type")?.startsWith("text/html")) return [response.ok, ...parse(text).body.childNodes];
    return [false, Object.assign(document.createElement("p"), { className: "note bad", role: "alert", textContent: text || otherwise })];
  }

  const search = $("#search");
  let searching;

  async function find() {
    searching?.abort();
    const { signal } = (searching = new AbortController());
    await new Promise((resume) => setTimeout(resume, 80));
    if (signal.aborted) return;
    const query = new URLSearchParams({ text: $("input", search).value });
    const [, ...nodes] = await fragment(`/search?${query}`, { signal }, "The connection is lost.");
    if (!signal.aborted) $(".results", search).replaceChildren(...nodes);
  }

  let found = Promise.resolve();

  function openSearch() {
    search.showModal();
    $("input", search).select();
    found = find();
  }

  search.addEventListener("input", () => (found = find()));
  search.addEventListener("keydown", async (event) => {
    const items = [...search.querySelectorAll("input, a")];
    const position = items.indexOf(document.activeElement);
    // While the field has the focus, the first result is marked.
    const next = { ArrowDown: Math.max(position, 1) + 1, ArrowUp: position - 1 }[event.key];
    if (next !== undefined) {
      event.preventDefault();
      items[next]?.focus();
    } else if (event.key === "Escape") {
      search.close();
    } else if (event.key === "Enter" && position === 0) {
      await found;
      $("a", search)?.click();
    }
  });

  document.addEventListener("keydown", (event) => {
    const isTyping = event.target.closest("input, select, textarea");
    const isShortcut = event.key === "k" && (event.ctrlKey || event.metaKey);
    if (!$("dialog[open]") && (isShortcut || (event.key === "/" && !isTyping))) {
      event.preventDefault();
      openSearch();
    }
  });

  document.addEventListener("click", (event) => {
    const target = event.target.closest("button, a") ?? event.target;
    if (target.id === "find") openSearch();
    else if (target.matches("[data-close], #search, #search a")) target.closest("dialog").close();
    else if ("inPlace" in target.dataset) {
      event.preventDefault();
      history.replaceState(null, "", target.href);
      refresh();
    }
  });

  // Shows the value of a chart under the pointer.
  const pointer = document.body.appendChild(Object.assign(document.createElement("div"), { id: "pointer", hidden: true }));
  const reading = pointer.appendChild(document.createElement("span"));
  document.addEventListener("scroll", () => (pointer.hidden = true));
  document.addEventListener("pointermove", (event) => {
    const plot = event.target.closest?.(".plot");
    pointer.hidden = !plot;
    if (!plot) return;
    const [{ start, step, values }, box] = [plot.parentNode.dataset, plot.getBoundingClientRect()];
    const all = values.split("|");
    const index = Math.round(((event.clientX - box.left) / box.width) * (all.length - 1));
    reading.textContent = `${clock(new Date((Number(start) + index * step) * 1000))} · ${all[index] || "no data"}`;
    Object.assign(pointer.style, { top: `${box.top}px`, left: `${event.clientX}px` });
  });

  return { clock, fragment, load, localiseTimes, stream, refresh: () => refreshMode !== "never" && refresh() };
})();
