// What the browser tests share: their steps, and the checks of each screen.
import assert from "node:assert/strict";
import axe from "axe-core";
import { launch, visit } from "./harness.mjs";

export const browser = await launch();
export const HOSTILE = `<img src=x onerror="window.hacked=1"><script>window.hacked=1</script>`;
const errors = [];

export async function step(name, work) {
  const start = Date.now();
  try {
    await work();
  } catch (error) {
    for (const page of browser.contexts().flatMap((context) => context.pages())) console.log(page.url(), await page.locator("body").innerText());
    throw error;
  }
  assert.deepEqual(errors, [], `errors in the console during: ${name}`);
  console.log(`${name}: ${Date.now() - start} ms`);
}

export async function open(url, options) {
  const page = await visit(browser, url, options);
  page.on("pageerror", (error) => errors.push(String(error)));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
  return page;
}

export const see = (page, text, within = "body") => page.locator(within).getByText(text).first().waitFor();
export const press = (page, name, within = "main") => page.locator(within).getByRole("button", { name, exact: true }).first().click();

/** The screen passes axe-core, fits its window, and has run no markup of a container or a label. */
export async function inspect(page) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run({ resultTypes: ["violations"] }));
  assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), [], page.url());
  const state = () => ({ hacked: window.hacked, images: document.images.length, tooWide: document.documentElement.scrollWidth > innerWidth });
  assert.deepEqual(await page.evaluate(state), { hacked: undefined, images: 0, tooWide: false }, page.url());
}

/** Inspects the screen on a desktop by day, and on a phone at night. `SCREENSHOTS` names a directory for pictures of it. */
export async function inspectAll(page, name) {
  for (const [width, colorScheme] of [[390, "dark"], [1280, "light"]]) {
    await page.setViewportSize({ width, height: 860 });
    await page.emulateMedia({ colorScheme });
    if (process.env.SCREENSHOTS && name) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${width}.png` });
    await inspect(page);
  }
}

/** The browser reports each refused request in its console. */
export function expectRefusals() {
  errors.splice(0, Infinity, ...errors.filter((error) => !/status of 4|MIME type/.test(error)));
}
