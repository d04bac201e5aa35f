// A lab, `skep ui` for it, and Chromium. The first two arguments of a script are the binary and the name of the lab.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { delimiter, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

/** The deadline of each wait. The machine may be busy with other tests. */
export const DEADLINE_MS = 90_000;
const STACK = fileURLToPath(new URL("../../deploy/lab/demo.yaml", import.meta.url));
const [binary, labName] = [resolve(process.argv[2]), process.argv[3]];
const host = `--host=unix:///run/skep-lab/${labName}/n1/skep.sock`;

const run = async (args, env) => (await promisify(execFile)(binary, args, { timeout: 2 * DEADLINE_MS, env: { ...process.env, ...env } })).stdout.trim();
/** Runs a command on the first node. `line` has words without spaces. */
export const skep = (line, ...more) => run([host, ...line.split(" "), ...more]);
export const lab = (verb, node) => run(["lab", verb, "--name", labName, node]);
export const deploy = (release, ...flags) => run([host, "stack", "deploy", "-c", STACK, ...flags, "shop"], { RELEASE: release });

/** Starts `skep ui`. Returns the address that logs in, and the process. */
export async function serve(env = {}) {
  const server = spawn(binary, [host, "ui", "--no-open"], { stdio: ["ignore", "pipe", "inherit"], env: { ...process.env, ...env } });
  process.on("exit", () => server.kill());
  const [line] = await once(server.stdout, "data", { signal: AbortSignal.timeout(DEADLINE_MS) });
  server.unref();
  server.stdout.destroy();
  return { url: String(line).trim(), server };
}

export function launch() {
  const executablePath = process.env.PATH.split(delimiter).map((directory) => join(directory, "chromium")).find(existsSync);
  const rules = "--host-resolver-rules=MAP *.test 192.168.77.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1";
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--no-proxy-server", rules] });
}

/** Opens `url` in a browser profile of its own. */
export async function visit(browser, url, options = {}) {
  const context = await browser.newContext({ baseURL: new URL(url).origin, locale: "en-GB", reducedMotion: "reduce", ...options });
  context.setDefaultTimeout(DEADLINE_MS);
  const page = await context.newPage();
  await page.goto(url);
  return page;
}
