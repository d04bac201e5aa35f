// Connects xterm.js to the WebSocket of a shell. `src/terminal.rs` describes the messages.
"use strict";

(() => {
  const MAX_MESSAGE = 32 * 1024;
  const fontFamily = getComputedStyle(document.body).getPropertyValue("--mono-face");
  const terminal = new Terminal({ fontFamily, fontSize: 13, lineHeight: 1.15, theme: { background: "#101114", foreground: "#e7e8ec" } });
  const fit = new FitAddon.FitAddon();
  terminal.loadAddon(fit);
  terminal.open($("#terminal"));
  terminal.attachCustomKeyEventHandler((event) => {
    const leaves = event.ctrlKey && event.key === "]";
    if (leaves) $("#find").focus();
    return !leaves;
  });

  const socket = new WebSocket(`${location.origin.replace("http", "ws")}${location.pathname}/socket`);
  socket.binaryType = "arraybuffer";
  const send = (message) => socket.readyState === WebSocket.OPEN && socket.send(message);
  const resize = () => {
    fit.fit();
    send(JSON.stringify([terminal.cols, terminal.rows]));
  };
  let reason = "The connection is lost. Reload the page for a new shell.";
  socket.onopen = () => {
    resize();
    terminal.focus();
  };
  socket.onmessage = ({ data }) => (typeof data === "string" ? (reason = data) : terminal.write(new Uint8Array(data)));
  socket.onclose = () => ($("#connection").textContent = reason);
  terminal.onData((text) => {
    const bytes = new TextEncoder().encode(text);
    for (let at = 0; at < bytes.length; at += MAX_MESSAGE) send(bytes.subarray(at, at + MAX_MESSAGE));
  });
  new ResizeObserver(resize).observe($("#terminal"));
})();
