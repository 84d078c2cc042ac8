# shellcheck shell=bash
# Sourced by tools/image: names, fingerprints, locks, labels, and the build step.
#
# An image is only rebuilt when its sources have changed; a label stores their fingerprint. Builds are reproducible:
# timestamps are set to SOURCE_DATE_EPOCH, which defaults to the time of the last commit.
#
#   LAILA_IMAGE_TAG       the tag of all built images (default: dev); set it to keep checkouts from sharing images
#   LAILA_BUILD_OPTIONS   extra options for `docker build`, such as --no-cache
#   LAILA_PROGRAM         the `laila` whose package goes into the images (default: that of this checkout)
#   LAILA_SOURCE_URL      the source URL for the `source` label (default: the remote `origin`, if it uses https)

TAG=${LAILA_IMAGE_TAG:-dev}
PACKAGE_LISTS=(images/volumes/packages images/sshd/packages)
export DOCKER_BUILDKIT=1
[[ -n ${SOURCE_DATE_EPOCH:-} ]] || SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH

# label IMAGE NAME : prints a label's value, or nothing if the image or the label does not exist.
label() { docker image inspect -f "{{index .Config.Labels \"$2\"}}" "$1" 2>/dev/null || true; }
identity() { docker image inspect -f '{{.Id}}' "$1"; }

# begin NAME : selects the image laila-NAME, and takes a lock so that only one process builds it at a time.
begin() {
  NAME=$1 IMAGE=laila-$1:$TAG MARK=dev.laila.$1
  mkdir -p .build
  exec 9>".build/$NAME-image.lock"
  flock 9
}

# made_from BASE PATH... : prints the image's name and exits if it was built from exactly these sources.
made_from() {
  local base=$1
  shift
  sources=$({
    find "$@" tools/image tools/lib/images.sh -type f ! -name '*.py[co]' ! -path '*/__pycache__/*' -print0 | sort -z | xargs -0 sha256sum
    identity "$base"
    echo "${LAILA_PROGRAM:-} ${REVISION:-}"
  } | sha256sum | cut -c1-16)
  [[ $(label "$IMAGE" "$MARK") != "$sources" ]] || { echo "$IMAGE"; exit; }
}

# with_packages BASE : prints a base image with the packages in PACKAGE_LISTS, or BASE itself if the Dockerfile can
# install them with apt. The local base has no apt, so these images share a second local base that includes them.
with_packages() {
  local base=$1 own=laila-tools-base:$TAG recipe wanted
  [[ $base == laila-base:* ]] || { echo "$base"; return; }
  mapfile -t wanted < <({ tools/lib/base-image --packages; sed '/^#/d; s/ .*//' "${PACKAGE_LISTS[@]}"; } | sort -u)
  recipe=$({ printf '%s\n' "${wanted[@]}"; cat tools/lib/debian-image; } | sha256sum | cut -c1-16)
  exec 8>.build/tools-base.lock
  flock 8
  if [[ $(label "$own" dev.laila.recipe) != "$recipe" ]]; then
    step tools-base "build $own" tools/lib/debian-image "$own" "$recipe" "${wanted[@]}" || exit 3
    docker image prune -f --filter label=dev.laila.recipe >/dev/null
  fi
  echo "$own"
}

# Prints only an https URL, and never one that contains credentials.
source_url() {
  local url=${LAILA_SOURCE_URL:-$(git config --get remote.origin.url 2>/dev/null || true)}
  [[ $url =~ ^https://[^@]+$ ]] && echo "${url%.git}"
}

# build_packaged BASE : builds an image whose recipe is part of the package.
build_packaged() { LAILA_BASE_IMAGE=$1 run_build "$1" "${LAILA_PROGRAM:-.venv/bin/laila}" lab image "$NAME" --; }

# build BASE ARGUMENT... : runs `docker build` with this machine's proxy settings.
build() {
  local name proxies=()
  for name in HTTP_PROXY HTTPS_PROXY NO_PROXY http_proxy https_proxy no_proxy; do
    [[ -z ${!name:-} ]] || proxies+=(--build-arg "$name")
  done
  run_build "$1" docker build --progress plain -t "$IMAGE" --build-arg "BASE_IMAGE=$1" "${proxies[@]}" "${@:2}"
}

# run_build BASE COMMAND... : runs a command that takes the options of `docker build`, with the build-time labels.
run_build() {
  local base=$1 arguments=() options=() url digest version
  shift
  version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml | head -n1)
  mark() { arguments+=(--label "org.opencontainers.image.$1=$2"); }
  mark version "$version"
  mark revision "${REVISION:-$(git rev-parse HEAD 2>/dev/null || echo unknown)}"
  mark created "$(date --utc --date "@$SOURCE_DATE_EPOCH" +%Y-%m-%dT%H:%M:%SZ)"
  url=$(source_url) && mark source "$url"
  digest=$(docker image inspect -f '{{range .RepoDigests}}{{println .}}{{end}}' "$base" | sed -n '1s/.*@//p')
  [[ -z $digest ]] || mark base.digest "$digest"
  read -r -a options <<<"${LAILA_BUILD_OPTIONS:-}"
  step "$NAME-image" "build $IMAGE" "$@" \
    --build-arg SOURCE_DATE_EPOCH --label "$MARK=$sources" "${arguments[@]}" "${options[@]}" || exit 3
  # Remove the previous image with this name, which is now dangling. Images that containers use are kept.
  docker image prune -f --filter "label=$MARK" >/dev/null
  echo "$IMAGE"
}
