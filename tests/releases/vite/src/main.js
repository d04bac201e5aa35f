// The dynamic import makes a second hashed script, which the browser requests only after the first one.
import("./page.js").then(({ render }) => render(document.body));
