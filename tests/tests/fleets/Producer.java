import java.sql.*;

/** Inserts arrays of an enum until it fails. The driver caches the type's OID. Arguments: URL, and name of the enum. */
class Producer {
    public static void main(String[] arguments) throws Exception {
        Connection connection = DriverManager.getConnection(arguments[0], "app", System.getenv("PGPASSWORD"));
        PreparedStatement insert = connection.prepareStatement("INSERT INTO " + arguments[1] + "s (v) VALUES (?)");
        while (true) {
            insert.setArray(1, connection.createArrayOf(arguments[1], new String[] {"a"}));
            insert.execute();
            Thread.sleep(50);
        }
    }
}
