conda=(gitea=1.25.5)
