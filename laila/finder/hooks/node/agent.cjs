// The lab's agent in Node, for applications that supertest serves in the process of jest or vitest.
//
// Node cannot fork, and a copy of a request in the test's own process would change its spies, mocks and caches. So the
// tests first run untouched (first-run.cjs). Then the runner is started again as a throwaway copy, whose databases are
// shadows (shadows.cjs) and which can reach nothing else (guard.cjs). There the requests are raced (requests.cjs).
"use strict";

const Module = require("module");

const LIBRARY = /(?:^|\/node_modules\/)(pg|mongodb|express|koa)(?:(?:\/lib)?\/(?:index|application)\.js)?$/;
// For each library, a function that only a complete instance has.
const MAIN_FUNCTIONS = {
  pg: (exports) => exports.Client,
  mongodb: (exports) => exports.MongoClient,
  express: (exports) => exports.application && exports.Router,
  koa: (exports) => exports.prototype?.createContext && exports,
};
const hooked = new WeakSet();

// Hooks into each instance of a library, and passes a driver to `hookDriver(name, exports, file)`.
// jest loads modules in a registry of its own.
function onLibraries(hookDriver) {
  function inspect(request, exports, parent) {
    const [, name] = LIBRARY.exec(request) || [];
    const main = name && MAIN_FUNCTIONS[name](exports);
    if (main && !hooked.has(main) && !main._isMockFunction) {
      hooked.add(main);
      if (name === "express") require("./routes.cjs").hookExpress(exports);
      else if (name === "koa") require("./routes.cjs").hookKoa(exports);
      else hookDriver(name, exports, name === request ? Module.createRequire(parent).resolve(name) : request);
    }
    return exports;
  }

  function hookIntoJest(runtime) {
    const {requireModule} = runtime;
    if (!requireModule || hooked.has(runtime)) return;
    hooked.add(runtime);
    runtime.requireModule = function (parent, request, ...rest) {
      return inspect(request || parent, requireModule.call(this, parent, request, ...rest), parent);
    };
  }

  const load = Module._load;
  Module._load = function (request, parent, ...rest) {
    const exports = load.call(this, request, parent, ...rest);
    if (request === "jest-runtime") hookIntoJest((exports.default || exports).prototype || {});
    return inspect(request, exports, parent?.filename || `${process.cwd()}/`);
  };
}

// Returns whether this process belongs to the isolated run.
exports.install = function (isRunner) {
  const isIsolated = Boolean(process.env.LAILA_LAB_ISOLATED);
  if (isIsolated) {
    require("./requests.cjs").install();
    onLibraries(require("./drivers.cjs").hook);
    require("./guard.cjs").install();
  } else if (isRunner || process.env.LAILA_LAB_RUN_DIRECTORY) {
    onLibraries(require("./first-run.cjs").install(isRunner));
  }
  return isIsolated;
};
