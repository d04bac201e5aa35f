// Loads the site of vite/ with Chromium until standard input ends. Prints "ready", and then a line of JSON for each
// page load. Arguments: the host name, then the addresses of the routers.
import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

// The tests of the dashboard have the library already.
const { chromium } = createRequire(new URL("../../web/", import.meta.url))("playwright-core");

const CLIENTS = 6;
/** More page loads would take the CPUs from the cluster. */
const INTERVAL_MS = 1000;
/** Without latency, a release could hardly fall between a page and its scripts. */
const LATENCY_MS = 100;
const TIMEOUT_MS = 10_000;
/** Chromium resolves a name to one address, so the port of a URL selects the router. */
const FIRST_PORT = 8001;
const [host, ...routers] = process.argv.slice(2);

function launch() {
  const candidates = process.env.PATH.split(delimiter).map((directory) => join(directory, "chromium"));
  const rules = routers.map((router, index) => `MAP ${host}:${FIRST_PORT + index} ${router}`);
  const args = ["--disable-gpu", "--no-proxy-server", `--host-resolver-rules=${rules.join(", ")}, MAP * ~NOTFOUND`];
  return chromium.launch({ executablePath: candidates.find(existsSync), args });
}

/** All clients have the same address, so routers tell them apart by their user agents. */
async function openPage(browser, client) {
  const context = await browser.newContext({ userAgent: `Mozilla/5.0 (client ${client})` });
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  const devTools = await context.newCDPSession(page);
  await devTools.send("Network.enable");
  // A cached script could not be missing.
  await devTools.send("Network.setCacheDisabled", { cacheDisabled: true });
  const conditions = { offline: false, latency: LATENCY_MS, downloadThroughput: -1, uploadThroughput: -1 };
  await devTools.send("Network.emulateNetworkConditions", conditions);
  return page;
}

/** Returns the version that the scripts have rendered, or the error. */
async function load(page, url) {
  const { promise: failure, resolve: fail } = Promise.withResolvers();
  const checkStatus = (response) => {
    const [type, status] = [response.request().resourceType(), response.status()];
    if (status !== 200) fail({ error: `${type}: status ${status}` });
  };
  const render = async () => {
    await page.goto(url, { waitUntil: "commit" });
    return { version: Number(await page.locator("body[data-version]").getAttribute("data-version")) };
  };
  page.on("response", checkStatus);
  const result = await Promise.race([failure, render().catch((error) => ({ error: error.message.split("\n")[0] }))]);
  page.off("response", checkStatus);
  return result;
}

async function browse(page, client) {
  await sleep((client * INTERVAL_MS) / CLIENTS);
  for (let turn = client; !process.stdin.readableEnded; turn++) {
    const pause = sleep(INTERVAL_MS);
    const result = await load(page, `http://${host}:${FIRST_PORT + (turn % routers.length)}/`);
    console.log(JSON.stringify({ client, ...result }));
    await pause;
  }
}

process.stdin.resume();
const browser = await launch();
const pages = await Promise.all(Array.from({ length: CLIENTS }, (_, client) => openPage(browser, client)));
console.log("ready");
await Promise.all(pages.map(browse));
await browser.close();
