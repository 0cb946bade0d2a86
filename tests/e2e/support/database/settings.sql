-- What the dumps of 0.5.0 lost. It follows schema.sql.
ALTER DATABASE app SET search_path = shop, "Odd, ""name", public;
ALTER DATABASE app SET DateStyle = 'ISO, DMY';
ALTER ROLE app IN DATABASE app SET timezone = 'Asia/Tokyo';
ALTER ROLE app CONNECTION LIMIT 50;
ALTER ROLE ALL SET work_mem = '5MB';
ALTER DATABASE archive SET role = "Report's reader";
ALTER DATABASE postgres SET lock_timeout = '1min';
REVOKE ALL ON DATABASE app FROM PUBLIC;
GRANT CONNECT ON DATABASE app TO "Report's reader" WITH GRANT OPTION;
COMMENT ON DATABASE app IS 'the shop''s';
CREATE DATABASE "it's a=\""ö" TEMPLATE template0 ENCODING 'LATIN1' LOCALE_PROVIDER libc LOCALE 'C' CONNECTION LIMIT 5;
\connect -reuse-previous=on "dbname='it\'s a=\\""ö'"
CREATE TABLE latin AS SELECT chr(246);
