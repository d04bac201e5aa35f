// The version changes the hash of this script, and thereby that of the script that imports it.
export function render(body) {
  body.textContent = `Version ${import.meta.env.VITE_VERSION}`;
  body.dataset.version = import.meta.env.VITE_VERSION;
}
