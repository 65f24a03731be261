# The image contains only the statically linked program. deploy/release builds both.
FROM scratch AS empty
WORKDIR /data

FROM scratch
COPY quorate /quorate
# A new volume inherits its owner from this directory. For a bind mount, run:
# chown 65532:65532 DIR
COPY --from=empty --chown=65532:65532 /data /data
USER 65532:65532
# /data holds all persistent state, so back it with a volume on a real disk.
ENV QUORATE_DATA=/data \
    XDG_STATE_HOME=/data \
    QUORATE_HTTP=0.0.0.0:7401 \
    QUORATE_PEER=0.0.0.0:7501
# The server listens on all addresses, so it needs credentials, or the flag --allow-anonymous.
ENV QUORATE_ALLOW_ANONYMOUS=false
VOLUME /data
EXPOSE 7401 7501
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s CMD ["/quorate", "health"]
ENTRYPOINT ["/quorate"]
CMD ["serve"]
