# Git was installed under another path.
export PATH="$PATH:/packages/bin" GIT_EXEC_PATH=/packages/libexec/git-core USER=root
test -f app.ini || cp /code/app.ini . # Gitea adds its generated secrets
exec gitea web --work-path /tmp --config /tmp/app.ini
