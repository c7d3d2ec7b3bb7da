// All pages share one document; the module with the name of the page fills it.
import { compare } from "./compare.js";
import { list } from "./list.js";
import { compose } from "./new.js";
import { run } from "./run.js";

// From now on a cookie has the token, so it can disappear from the address and the history.
const place = new URL(window.location);
if (place.searchParams.has("token")) {
  place.searchParams.delete("token");
  history.replaceState(null, "", place);
}

const pages = { list, run, compare, new: compose };
pages[document.body.dataset.page](document.getElementById("main"), place.searchParams);
