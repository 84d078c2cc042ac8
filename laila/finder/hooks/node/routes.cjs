// Finds the route of a request in Express, Koa or Fastify, and lists all routes in Express.
"use strict";

const channels = require("diagnostics_channel");
const {wrap} = require("./common.cjs");

// For each router of Express, its children and their prefixes, which Express does not keep.
const mounts = new WeakMap();
// For each request in Koa or Fastify, a function that returns the path of its route.
const patterns = new WeakMap();

// A parameter, a wildcard or a group, with its own pattern and its modifier; or else an escaped character.
const PARAMETER = /\\(.)|:(:)|(?:[:*](?:"[^"]*"|[\w$]*)|(?=\())(?:\((?:[^()]|\([^()]*\))*\))?[?*+]?/g;

const isApplication = (handler) => Boolean(handler?.handle && handler.set);
const segmentsOf = (path) => path.split("/").filter(Boolean);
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

channels.subscribe?.("fastify.initialization", ({fastify}) =>
  fastify.addHook("onRequest", (request, _reply, done) => {
    patterns.set(request.raw, () => request.routeOptions?.url);
    done();
  }),
);

exports.hookKoa = function (Koa) {
  wrap(Koa.prototype, "createContext", (create, args) => {
    const context = create(...args);
    patterns.set(args[0], () => context._matchedRoute); // the routers document this name
    return context;
  });
};

exports.hookExpress = function ({application, Router}) {
  noteMounts(application, isApplication); // it passes everything else on to its router
  noteMounts(Router.use ? Router : Router.prototype, (handler) => handler?.handle);
};

function general(path) {
  const starred = path.replace(PARAMETER, (_, escaped, colon) => escaped ?? colon ?? "*");
  return "/" + segmentsOf(starred.replace(/[{}]/g, "")).join("/");
}

function* routesBelow(owner, base) {
  if (isApplication(owner)) yield* routesBelow((owner.lazyrouter ? owner._router : owner.router) || {}, base);
  for (const {route} of (owner.stack || []).filter((layer) => layer.route)) {
    yield* pathsIn(route.path).map((path) => ({route, path: `${base}/${path}`}));
  }
  for (const {prefix, child} of mounts.get(owner) || []) yield* routesBelow(child, `${base}/${prefix}`);
}

function expressRoutes(application) {
  return application.parent ? expressRoutes(application.parent) : [...routesBelow(application, "")];
}

// Returns the method and the path of each route, with `*` for each parameter.
exports.routesOf = function (application) {
  if (!isApplication(application)) throw new Error("in Node, the lab can list only those of Express");
  return expressRoutes(application).flatMap(({route: {methods}, path}) => {
    const takesAll = methods._all || methods.propfind; // `app.all` lists every method of HTTP
    return (takesAll ? [""] : Object.keys(methods)).map((method) => [method.toUpperCase(), general(path)]);
  });
};

// Whether a router has chosen a route for a request by now.
exports.hasRoute = (request) => Boolean(request.route ?? patterns.get(request)?.());

// Returns the path of an answered request, with `*` for each parameter. A pattern may lack its router's prefix.
exports.routeOf = function (request, url) {
  const segments = segmentsOf(url.split("?")[0]);
  const mounted = isApplication(request.app) ? expressRoutes(request.app) : [];
  const paths = mounted.filter(({route}) => route === request.route).map(({path}) => path);
  for (const path of pathsIn([paths, request.route?.path, patterns.get(request)?.()])) {
    const pattern = segmentsOf(general(path));
    const offset = segments.length - pattern.length;
    const matchesAt = (start) => pattern.every((part, at) => part.includes("*") || part === segments[start + at]);
    if (offset >= 0 && matchesAt(offset)) return "/" + [...segments.slice(0, offset), ...pattern].join("/");
    // The last parameter may be a wildcard for several segments, or optional.
    if (pattern.at(-1)?.endsWith("*") && matchesAt(0)) return general(path);
  }
  return "/" + segments.join("/");
};
