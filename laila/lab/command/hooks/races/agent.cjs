// The lab's agent in Node, for applications that supertest serves in the process of jest or vitest.
//
// Node cannot fork, and a copy of a request in the test's own process would change its spies, mocks and caches. So the
// tests first run untouched (first-run.cjs). Then the runner is started again as a throwaway copy, whose databases are
// shadows (shadows.cjs) and which can reach nothing else (guard.cjs). There the requests are raced (requests.cjs).
"use strict";

const Module = require("module");

const hooked = new WeakSet();

// Calls `hook(name, exports, file)` for each instance of a driver or of Express. jest has its own registry of modules.
function onLibraries(hook) {
  function inspect(request, exports, parent) {
    const [, name] = /(?:^|\/node_modules\/)(pg|mongodb|express)(?:(?:\/lib)?\/index\.js)?$/.exec(request) || [];
    const main = name && (exports.Client || exports.MongoClient || (exports.application && exports.Router));
    if (main && !hooked.has(main) && !main._isMockFunction) {
      hooked.add(main);
      hook(name, exports, name === request ? Module.createRequire(parent).resolve(name) : request);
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
    const [drivers, express] = [require("./drivers.cjs"), require("./express.cjs")];
    onLibraries((name, library, file) =>
      name === "express" ? express.hook(library) : drivers.hook(name, library, file),
    );
    require("./guard.cjs").install();
  } else if (isRunner || process.env.LAILA_LAB_RUN_DIRECTORY) {
    onLibraries(require("./first-run.cjs").install(isRunner));
  }
  return isIsolated;
};
