"""The secret of `laila init` stays out of images and commits, whatever files the project had."""

import json
import shlex
import subprocess

import pytest
import yaml

from laila.cli.main import main

LINE = "**/laila-cluster/*.txt"
DOCKERFILE = b"FROM scratch\nCOPY . /\n"
PROJECTS = {
    "no ignore file": ({}, "."),
    "no final newline": ({".dockerignore": b"node_modules"}, "."),
    "a comment": ({".dockerignore": f"# {LINE}\n".encode()}, "."),
    "an exception": ({".dockerignore": f"{LINE}\n !**/*.txt\n".encode()}, "."),
    "from Windows": ({".dockerignore": b"\xef\xbb\xbf*.log\r\n!laila-cluster\r\n"}, "."),
    "the Dockerfile's own": ({"docker/Dockerfile.dockerignore": b"*.log\n"}, "."),
    "in a subfolder": ({"compose.yaml": b"services: {}"}, "services/shop"),
    "in a repository": ({".git/HEAD": b"", "docker/Dockerfile.dockerignore": b"*.log\n"}, "services/shop"),
    "in a submodule": ({".git/HEAD": b"", "shop/.git": b""}, "shop"),
}


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def output(directory, *argv):
    return subprocess.run(argv, cwd=directory, check=True, capture_output=True, text=True, timeout=120).stdout


@pytest.mark.real
@pytest.mark.container
@pytest.mark.parametrize("kind", PROJECTS)
def test_an_image_that_copies_everything_has_no_secret(tmp_path, kind):
    files, folder = PROJECTS[kind]
    root = tmp_path / "project"
    write(root, files | {"docker/Dockerfile": DOCKERFILE})
    assert main(["init", str(root / folder)]) == 0
    output(root, "docker", "build", "-f", "docker/Dockerfile", f"--output={tmp_path / 'image'}", ".")
    cluster = tmp_path / "image" / folder / "laila-cluster"
    assert (cluster / "compose.yaml").exists()
    assert not list(cluster.glob("*.txt"))


@pytest.mark.real
def test_the_secret_stays_ignored_on_another_branch(tmp_path):
    def git(line):
        return output(tmp_path, "git", "-c", "user.name=a", "-c", "user.email=a@example.com", *line.split())

    for line in ("init -b main", "commit --allow-empty -m first", "switch -c trial"):
        git(line)
    assert main(["init", str(tmp_path / "shop")]) == 0
    for line in ("add -A", "commit -m laila", "switch main", "add -A"):
        git(line)
    assert (tmp_path / "shop/laila-cluster/secret.txt").exists()
    assert git("ls-files") == ""


def test_an_ignore_file_keeps_its_content_and_gets_the_line_once(tmp_path, capsys):
    write(
        tmp_path, {".containerignore": b"\xef\xbb\xbfmine\r\n", ".dockerignore": f"\ufeff{LINE}\r\n".encode()}
    )
    for changed in ([".containerignore"], []):
        assert main(["init", str(tmp_path), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["changed"] == changed
    assert (tmp_path / ".containerignore").read_bytes() == f"\ufeffmine\r\n{LINE}\n".encode()


def test_folders_above_that_build_no_images_stay_as_they_are(tmp_path):
    write(tmp_path, {"other/Dockerfile.dockerignore": b"mine"})
    assert main(["init", str(tmp_path / "shop")]) == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["other", "shop"]
    assert (tmp_path / "other/Dockerfile.dockerignore").read_bytes() == b"mine"


def test_no_secret_is_written_beside_an_ignore_file_that_cannot_name_it(tmp_path, capsys):
    write(tmp_path, {".dockerignore": "mine".encode("utf-16")})
    assert main(["init", str(tmp_path)]) == 2
    assert "save it as UTF-8" in capsys.readouterr().err
    assert not list(tmp_path.rglob("*.txt"))


@pytest.mark.real
@pytest.mark.parametrize(
    "files",
    [{".gitignore": b"!*.txt\n!laila-cluster/**\n"}, {"laila-cluster/.gitignore": b"*secret*.txt\n!*"}],
)
def test_git_adds_no_secret(tmp_path, files):
    write(tmp_path, files)
    output(tmp_path, "git", "init")
    assert main(["init", str(tmp_path)]) == 0
    output(tmp_path, "git", "add", "--all")
    assert (tmp_path / "laila-cluster/secret.txt").exists()
    assert ".txt" not in output(tmp_path, "git", "ls-files")


@pytest.mark.real
def test_no_secret_is_written_into_a_file_that_git_tracks(tmp_path, capsys):
    write(tmp_path, {"laila-cluster/secret.txt": b""})
    output(tmp_path, "git", "init")
    output(tmp_path, "git", "add", "--all")
    (tmp_path / "laila-cluster/secret.txt").unlink()
    assert main(["init", str(tmp_path)]) == 2
    assert "git rm --cached laila-cluster/secret.txt" in capsys.readouterr().err
    assert not list(tmp_path.rglob("*.txt"))


@pytest.mark.container
def test_an_interrupted_project_may_have_been_saved_on_windows(tmp_path):
    main(["init", str(tmp_path)])
    (tmp_path / "laila-cluster/.gitignore").unlink()
    for name in ("README.md", "compose.yaml", "tickets.py"):
        (tmp_path / name).write_text((tmp_path / name).read_text(), "utf-8-sig", newline="\r\n")
    assert main(["init", str(tmp_path)]) == 0
    assert not list(tmp_path.glob("*.laila.*"))


def test_the_names_of_files_stay_text_in_commands(tmp_path, monkeypatch):
    name = "../a; touch $(b).yaml"
    project = tmp_path / "x, $y"
    write(project, {name: b"services: {}\n"})
    monkeypatch.setattr("laila.lab.drivers.compose.discovery.default_files", lambda _: [project / name])
    assert main(["init", str(project)]) == 0
    (command,) = (line for line in (project / "README.md").read_text().splitlines() if line.endswith(" down"))
    assert shlex.split(command) == ["docker", "compose", "-f", name, "-f", "compose.laila.yaml", "down"]
    assert yaml.safe_load((project / "compose.laila.yaml").read_text())["include"] == [
        "x, $$y/compose.tickets.yaml"
    ]


def test_the_name_of_the_folder_stays_text_in_the_output(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--", "-a\u2067b"]) == 0
    assert "  cd './-a\\u2067b'\n" in capsys.readouterr().out
