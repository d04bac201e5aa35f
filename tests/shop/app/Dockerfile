FROM shop-base
COPY --chmod=755 serve /bin/
COPY --chmod=755 order /www/cgi-bin/
ARG VERSION
RUN echo "$VERSION" > /www/version
CMD ["serve"]
