services:
  site:
    static: ./public
    domain: ${DOMAIN}  # from .env
    compress: true
