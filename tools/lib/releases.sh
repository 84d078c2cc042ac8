# shellcheck shell=bash
# Sourced by tools/image and tools/release/build. A release is the commit that dated its heading in the changelog.

# release_commit VERSION : prints the commit of a release, or nothing if its heading has no date.
release_commit() {
  local heading="^## ${1//./\\.} \([0-9]{4}-[0-9]{2}-[0-9]{2}\)$"
  [[ -e .git ]] || die "releases are found in the history, and this is not a git clone" 3
  [[ $(git rev-parse --is-shallow-repository) == false ]] || die "this clone is shallow; run git fetch --unshallow" 3
  if grep -qE "$heading" CHANGELOG.md; then git log -1 --format=%H -G"$heading" -- CHANGELOG.md; fi
}

# previous_commit VERSION : prints the commit from which the upgrade to a version is tested. That is the latest other
# release, also once this version is dated. The first version has only its own release, or else the last commit.
previous_commit() {
  local other commit
  other=$(awk -v own="$1" '/^## [0-9.]+ \([0-9]/ && $2 != own "" { print $2; exit }' CHANGELOG.md)
  commit=$(release_commit "${other:-$1}") || exit
  echo "${commit:-$(git rev-parse HEAD)}"
}

# require_release VERSION : exits unless the last commit ships what the release does, so that no two builds claim it.
require_release() {
  local commit
  commit=$(release_commit "$1") || exit
  [[ -n $commit ]] || die "CHANGELOG.md has no heading '## $1 (YYYY-MM-DD)'; date it, or pass --unreleased"
  git diff --quiet "$commit" HEAD -- laila images compose k8s pyproject.toml ||
    die "the package has changed since ${commit:0:8} dated $1; check out that commit, or pass --unreleased"
}
