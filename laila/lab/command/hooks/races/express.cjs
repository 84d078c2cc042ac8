// Lists the routes of an application in Express 4 or 5. A router does not keep the path at which it is mounted.
"use strict";

const {wrap} = require("./common.cjs");

const mounts = new WeakMap();

const isApplication = (handler) => Boolean(handler?.handle && handler.set);
const pathsIn = (argument) => [argument].flat(Infinity).filter((path) => typeof path === "string");

function noteMounts(owner, isWanted) {
  wrap(owner, "use", function (use, args) {
    const handlers = args.flat(Infinity);
    const prefixes = typeof handlers[0] === "function" ? [""] : pathsIn(args[0]);
    const added = handlers.filter(isWanted).flatMap((child) => prefixes.map((prefix) => ({prefix, child})));
    mounts.set(this, [...(mounts.get(this) || []), ...added]);
    return use(...args);
  });
}

exports.hook = function ({application, Router}) {
  noteMounts(application, isApplication); // it passes everything else on to its router
  noteMounts(Router.use ? Router : Router.prototype, (handler) => handler?.handle);
};

function general(path) {
  const segments = path.replace(/[{}]/g, "").split("/").filter(Boolean);
  return "/" + segments.map((segment) => (/[:*]/.test(segment) ? "*" : segment)).join("/");
}

function* routesBelow(owner, base) {
  if (isApplication(owner)) yield* routesBelow((owner.lazyrouter ? owner._router : owner.router) || {}, base);
  for (const {route} of (owner.stack || []).filter((layer) => layer.route)) {
    const takesAll = route.methods._all || route.methods.propfind; // `app.all` lists every method of HTTP
    for (const method of takesAll ? [""] : Object.keys(route.methods)) {
      yield* pathsIn(route.path).map((path) => [method.toUpperCase(), general(`${base}/${path}`)]);
    }
  }
  for (const {prefix, child} of mounts.get(owner) || []) yield* routesBelow(child, `${base}/${prefix}`);
}

// Returns the method and the path of each route, with `*` for each parameter.
exports.routesOf = function (application) {
  if (!isApplication(application)) throw new Error("in Node, the lab can list only those of Express");
  return application.parent ? exports.routesOf(application.parent) : [...routesBelow(application, "")];
};
