// Chromium logs in to Django's admin site and submits a form.
// usage: node login.mjs HOST ADDRESS

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { chromium } from "playwright-core";

const [host, address] = process.argv.slice(2);
const browser = await chromium.launch({
  executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
  args: ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--no-first-run", `--host-resolver-rules=MAP ${host} ${address}, MAP * ~NOTFOUND`],
});
try {
  const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
  page.setDefaultTimeout(60_000);
  // Chromium drops a request when an interface of the machine comes or goes, as those of pods do.
  await page.goto(`http://${host}/admin/`).catch(() => page.goto(`http://${host}/admin/`));
  assert.equal(page.url(), `https://${host}/admin/login/?next=/admin/`);
  await page.getByLabel("Username").fill("amy");
  await page.getByLabel("Password").fill("correct-horse");
  await page.getByRole("button", { name: "Log in" }).click();
  await page.getByRole("heading", { name: "Site administration" }).waitFor();

  const protocol = await page.evaluate(() => performance.getEntriesByType("navigation")[0].nextHopProtocol);
  assert.equal(protocol, "h2", "over HTTP/2 each cookie is a header field of its own");
  const cookies = await page.context().cookies();
  assert.deepEqual(cookies.map(({ name }) => name).toSorted(), ["csrftoken", "sessionid"]);

  await page.goto(`https://${host}/admin/auth/group/add/`);
  await page.getByLabel("Name:").fill("editors");
  await page.getByRole("button", { name: "Save", exact: true }).click();
  await page.getByText("was added successfully").waitFor();
} finally {
  await browser.close();
}
