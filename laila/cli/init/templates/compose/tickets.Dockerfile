# The example service, on an image that has laila. In an image of your own, install laila's wheel instead.
ARG LAILA_IMAGE=@IMAGE@
FROM ${LAILA_IMAGE}
# The service owns the file, so it can read it whatever the umask of your clone.
COPY --chown=10001:0 tickets.py /app/tickets.py
ENTRYPOINT ["python3", "/app/tickets.py"]
CMD []
