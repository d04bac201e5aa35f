// Makes the screenshots of `make dashboard-screenshots`. The third argument is their directory.
import { setTimeout as sleep } from "node:timers/promises";
import { deploy, lab, launch, serve, skep, visit } from "./harness.mjs";

const SCREENS = {
  overview: "/",
  stack: "/stacks/shop",
  settings: "/stacks/shop/settings",
  revision: "/stacks/shop/revisions/2",
  deploy: "/deploy",
  network: "/network",
  services: "/services",
  service: "/services/shop_web",
  logs: "/logs?of=stack/shop",
  nodes: "/nodes",
  node: "/nodes/n3",
  traffic: "/traffic",
  data: "/data",
  activity: "/activity",
  shell: "/services/tools",
};
// Charts need metrics.
const TRAFFIC_MS = 5 * 60_000;

async function useShell(page) {
  await page.getByRole("link", { name: "Shell" }).click();
  await page.locator(".xterm-rows").getByText("#").first().waitFor();
  await page.keyboard.type("nslookup shop_web; uptime\n");
  await page.locator(".xterm-rows").getByText("load average").waitFor();
}

async function photograph(page, state) {
  for (const [name, path] of Object.entries(SCREENS)) {
    await page.goto(path);
    if (name === "logs") await page.locator("#lines > div").first().waitFor();
    if (name === "shell") await useShell(page);
    await page.locator("[data-loading]").waitFor({ state: "detached" });
    for (const width of [390, 1024, 1600]) {
      for (const colorScheme of ["light", "dark"]) {
        await page.setViewportSize({ width, height: width < 500 ? 844 : 860 });
        await page.emulateMedia({ colorScheme });
        await page.screenshot({ path: `${process.argv[4]}/${state}-${name}-${width}-${colorScheme}.png` });
      }
    }
  }
}

await deploy("2.4.0");
await skep("service create --name tools --network shop_default --constraint node.hostname==n2 busybox sleep 1d");
await sleep(TRAFFIC_MS);
await deploy("2.5.0", "--note", "Faster checkout");
await sleep(TRAFFIC_MS);
const browser = await launch();
const page = await visit(browser, (await serve()).url, { deviceScaleFactor: 1.5 });
await photograph(page, "healthy");
await skep("service create --detach --name mailer whoami --smtp");
await lab("kill", "n3");
await page.goto("/");
await page.getByRole("link", { name: /n3 is down/ }).waitFor();
await photograph(page, "broken");
await browser.close();
